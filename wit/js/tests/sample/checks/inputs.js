// Seeded inputs for `probes.js` and `packages.js`. They avoid what `differences.js` lists, and what versions of Node.js disagree about.

/** Returns a function for each probe that generates one input. */
export function generators(seed) {
  let state = seed;
  const below = (end) => {
    state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((state / 2 ** 32) * end);
  };
  const pick = (...all) => all[below(all.length)];
  const some = (countMax, make) => Array.from({ length: below(countMax + 1) }, make);
  const from = (pieces, countMax = 6) => some(countMax, () => pick(...pieces)).join('');
  const small = () => below(12) - 4;
  const two = (end, start = 0) => String(start + below(end - start)).padStart(2, '0');

  const PIECES = [...'abAZ09 +&=;,"\'/\\?#:@.-_~!*()[]<>{}`\t\n\r', 'ß', 'é', 'e\u0301', '€', '日', '😀', '%41', '%C3%A9'];
  const text = () => from(PIECES);
  // Node.js garbles other characters than ASCII next to a malformed escape.
  const query = () => pick(text(), from([...'ab+&=%', '%41', '%C3%A9', '%ff', '%2'], 9));
  const anyText = () => from([...PIECES, '\ud800', '\udc00', '\0', '\ufeff', '\u00a0', 'İ', 'Σ', 'ǆ', 'ﬁ', '%', '%ff']);
  const BYTES = [[0x61], [0], [0xc3, 0xa9], [0xe2, 0x82, 0xac], [0xf0, 0x9f, 0x98, 0x80], [0xef, 0xbf, 0xbd], [0xc3], [0x80], [0xe0, 0x80], [0xed, 0xa0, 0x80], [0xf4, 0x90], [0xf0, 0x9f], [0xff]];
  const bytes = () => some(5, () => pick(...BYTES)).flat();
  const value = (depth = 2) =>
    pick(text, small, () => null, () => below(2) > 0, () => below(1e9) / 64, () => 'é'.repeat(below(300)), ...(depth ? [() => some(3, () => value(depth - 1)), () => Object.fromEntries(some(3, () => [text(), value(depth - 1)]))] : []))();
  const name = () => pick('a', 'b', 'c', text());

  const host = () => pick('example.com', 'EXAMPLE.com', 'a.b.', 'münchen.de', '日本.jp', '127.0.0.1', '0x7f.1', '1.2.3.4.5', '256.0.0.1', '[::1]', '[1:0:0:2:0:0:0:3]', '[::ffff:1.2.3.4]', 'a b', 'a%41', '');
  const path = () => some(3, () => `/${pick('a', '.', '..', '%2e', '', text().replaceAll('.', ''))}`).join('');
  const url = () => `${pick('http', 'HTTPS', 'ws', 'ftp')}://${pick('', '', 'ann@', 'a:b c@')}${host()}${pick('', '', ':80', ':443', ':8080', ':65536', ':')}/x${path()}${pick('', `?${text()}`)}${pick('', `#${text()}`)}`;

  const headerName = () => pick('a', 'A', 'X-b', 'Set-Cookie', 'accept', 'content-type', 'a', 'b', pick('a b', '', 'ä', 'a:'));
  const headerValue = () => pick(from([...'ab ,;=\t', 'é', '\u00a0']), from([...'ab ,']), small(), from([...'ab \r\n\0'], 3));
  const headers = () => some(2, () => [pick('a', 'X-B'), from([...'ab '])]);
  const body = () => pick(['text', text()], ['text', JSON.stringify(value(1))], ['bytes', bytes()], ['query', text()], ['blob', text()], ['none']);
  const reader = () => pick('text', 'json', 'arrayBuffer', 'blob', 'formData');
  const utf8 = (text) => [...new TextEncoder().encode(text)];
  const fieldName = () => `a${from([...'ab ;=', 'é', '日', '%22', 'name='], 3)}`;
  const multipart = () => {
    const boundary = pick('x', '----WebKitFormBoundary7MA4', 'a.b_c-9');
    const part = () => {
      const file = pick('', `; filename="${fieldName()}"`, `; filename="${fieldName()}"\r\nContent-Type: ${pick('image/png', 'text/plain')}`);
      const content = file ? bytes() : utf8(`a${text()}`);
      return [...utf8(`--${boundary}\r\n${pick('Content-Disposition', 'content-disposition')}: form-data; name="${fieldName()}"${file}\r\n\r\n`), ...content, 13, 10];
    };
    const type = pick(`multipart/form-data; boundary=${boundary}`, `Multipart/Form-Data;charset=utf-8; boundary="${boundary}"`);
    return [type, [...part(), ...some(2, part).flat(), ...utf8(pick(`--${boundary}--\r\n`, `--${boundary}--`, `--${boundary}--\r\n`, ''))]];
  };

  const time = () => pick(below(2 ** 31) * 1_000 + below(1_000), (below(2e6) - 1e6) * 1e7, (below(2e6) - 1e6) * 8.7e9, 0);
  const day = () => `${1900 + below(200)}-${two(13, 1)}-${two(29, 1)}`;
  const clock = () => `${two(24)}:${two(60)}${pick('', `:${two(60)}`, `:${two(60)}.${below(10 ** (1 + below(6)))}`)}`;
  const dateText = () =>
    pick(day(), day().slice(0, 7), day().slice(0, 4), `${day()}${pick('T', 't', ' ')}${clock()}${pick('', 'Z', '+02:00', '-11:30', '+0530')}`, `+0${two(99)}000-01-01T00:00:00Z`,
      `${day()}T24:00:00Z`, `${day()}T25:00Z`, `2026-13-${two(29, 1)}`, new Date(below(2 ** 31) * 1_000).toUTCString(), `${pick('Jan', 'March', 'dec')} ${1 + below(28)}, ${1950 + below(99)}${pick('', ` ${two(24)}:${two(60)}`, ' 1:05 PM', ' 10:00:00 EST', ' 10:00:00 GMT+0100 (CET)')}`,
      `${1 + below(12)}/${1 + below(28)}/${1950 + below(99)}`, day().replaceAll('-', '/'), '', 'tomorrow');
  const numberText = () => pick(`${pick('', '-')}${below(10 ** below(10))}.${below(10 ** below(6))}${pick('', '5', `e${below(60) - 30}`)}`, `${below(1e4)}.0005`, '999.9995', '-0', from([...'019.e-+x ', 'Infinity', '0b', '_']));
  const atom = () => pick('a', 'b', '.', '\\d', '\\w', '\\s', '\\b', '[^a]', '[a-z]', '\\p{L}', 'é', '(a|b)', '(?:ab)', '(?<=a)', '(?!b)', '^', '$', '(', '\\1');

  return {
    url: () => pick([url(), null], [url(), null], [`x${path()}${pick('', '?a', '#b')}`, 'https://example.com/a/b?c#d'], [pick('git+ssh://A@B:80/c?d', 'mailto:a@b', 'data:text/plain,a b', 'file:///a/../b', '//a/b', '/a', ''), pick(null, 'http://a/b')]),
    urlSetter: () => ['https://ann:pw@example.com:8080/a?b#c', ...pick(['pathname', `/x${path()}`], ['search', text()], ['hash', text()], ['username', text()], ['password', text()], ['hostname', host()], ['port', pick('', '443', '1', '99999', '80a')], ['protocol', pick('http', 'ws:', 'foo')])],
    searchParams: () => [pick(query(), some(3, () => [name(), anyText()]), { a: text() }), some(4, () => pick(['append', name(), text()], ['set', name(), text()], ['delete', name()], ['get', name()], ['getAll', name()], ['has', name()], ['sort'], ['toString']))],
    encoder: () => [anyText(), below(12)],
    decoder: () => {
      const all = [...pick([], [], [0xef, 0xbb, 0xbf]), 0x61, ...bytes()];
      const cut = below(all.length + 1);
      return [pick([all], [all.slice(0, cut), all.slice(cut)], [...all.map((byte) => [byte]), []]), { fatal: !below(3), ignoreBOM: !below(3) }];
    },
    base64: () => pick(text(), btoa(from([...'ab\xff\0'])), from([...'YWJj+/'])),
    headers: () => [some(2, () => [headerName(), headerValue()]), some(5, () => pick(['append', headerName(), headerValue()], ['set', headerName(), headerValue()], [pick('get', 'has', 'delete'), headerName()]))],
    formData: () => [...some(4, () => [pick('append', 'append', 'set', 'delete'), pick('a', 'b', 'é "\n'), `a${text()}`, pick(null, null, 'a.txt', 'ö".bin')]), ['append', 'z', 'z']],
    formBody: () => pick(multipart(), multipart(), [pick('application/x-www-form-urlencoded', 'application/x-www-form-urlencoded; charset=UTF-8', 'text/plain'), utf8(query().replace(/^\?+/, ''))]),
    request: () => [pick('GET', 'post', 'PUT', 'PATCH', 'delete', 'a b'), headers(), body(), reader()],
    response: () => [{ status: pick(200, 201, 404, 599, '202', 199, 600), statusText: pick('', 'Fine'), headers: headers() }, body(), reader()],
    blob: () => [some(3, body), pick('', 'Text/Plain', 'é'), small(), small()],
    clone: value,
    dateFields: () => [pick(below(100), 1900 + below(300), small() * 1e4), ...some(6, () => pick(small(), below(70), below(1e4) / 8))],
    dateSetter: () => [time(), `set${pick('', 'UTC')}${pick('FullYear', 'Month', 'Date', 'Hours', 'Minutes', 'Seconds', 'Milliseconds')}`, some(3, () => below(100) - 20)],
    dateFormat: time,
    dateParse: dateText,
    number: () => [numberText(), below(22), 2 + below(35)],
    string: () => [anyText(), some(4, () => pick([pick('toUpperCase', 'toLowerCase', 'trim', 'trimEnd', 'toWellFormed')], [pick('toLocaleUpperCase', 'toLocaleLowerCase'), 'de'], ['normalize', pick('NFC', 'NFD', 'NFKC', 'NFKD')], [pick('slice', 'substring', 'substr', 'at', 'codePointAt', 'repeat'), small(), small()], [pick('split', 'indexOf', 'lastIndexOf', 'endsWith'), from(PIECES, 1)], ['padStart', below(12), text()], ['replaceAll', from(PIECES, 1), pick('$&$$', "$`$'")]))],
    collation: () => some(6, () => pick(from([...'aAbBeEsSoO', ...'éèêÉäÄöñçåßøØ'], 3), String.fromCharCode(...some(3, () => 32 + below(95))))),
    regExp: () => [some(3, () => atom() + pick('', '', '*', '+?', '{2}')).join(pick('', '', '|')), pick('', 'g', 'i', 'gu', 'ms', 'y'), from([...'abAB1 \n', 'é', 'É'], 8)],
    json: () => pick(JSON.stringify(value()), from([...'{}[],:" 1-.e\n', '"a"', 'null', '"\\ud800"', '"\\u00e9"', '01', '"__proto__"'])),
    array: () => [some(6, () => pick(small(), text(), null, [small()])), some(3, () => pick([pick('sort', 'toSorted', 'reverse', 'flat', 'join', 'pop')], [pick('slice', 'splice', 'toSpliced', 'with', 'fill', 'copyWithin', 'includes', 'lastIndexOf', 'at'), small(), small()]))],
    promises: () => [pick('all', 'allSettled', 'any', 'race', 'fromAsync'), [[below(2), small()], ...some(3, () => [below(2), small()])]],
    abort: () => pick(null, 'late'),

    zod: () => ({ email: pick('ann@example.com', 'ann@example.com', text()), site: pick('https://example.com/a', text()), born: pick(day(), day(), 'never'), tags: some(3, text) }),
    dateFns: () => [`${day()}T${clock()}${pick('', 'Z', '+02:00')}`, small()],
    msgpack: value,
    jose: () => ({ sub: text(), data: value(1) }),
  };
}
