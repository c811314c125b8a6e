// The same as wit/src/web/id_token/log_in.html, which a test compares it with. `issuer`: what the page knows of it.
export const page = (/** @type {Record<string, string>} */ issuer) => PAGE.replace('ISSUER', () => JSON.stringify(issuer).replaceAll('<', '\\u003c'));

export const PAGE = `<!doctype html>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>Log in</title>
<p id="says">One moment …</p>
<script type="module">
// The code flow of OpenID Connect with PKCE. An issuer without a token endpoint gives the token at once.
const { authorization_endpoint, token_endpoint, client_id, scope } = ISSUER;
const here = location.origin + location.pathname;
const [cookie, secure] = location.protocol === 'https:' ? ['__Host-login', '; Secure'] : ['login', ''];
const came = new URLSearchParams(location.hash.slice(1) || location.search);

const keep = (verifier, seconds) => (document.cookie = \`\${cookie}=\${verifier}; Path=/; Max-Age=\${seconds}; SameSite=Lax\${secure}\`);
const text = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
const hash = async (string) => text(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(string)));
// Ties the issuer's response to this browser and, through the path, to this issuer.
const stateOf = (verifier) => hash(\`state \${here} \${verifier}\`);

async function ask() {
  const verifier = text(crypto.getRandomValues(new Uint8Array(32)));
  keep(verifier, 600);
  const [nonce, state] = [await hash(verifier), await stateOf(verifier)];
  const flow = token_endpoint ? { response_type: 'code', code_challenge: nonce, code_challenge_method: 'S256' } : { response_type: 'id_token' };
  const url = new URL(authorization_endpoint);
  if (!['https:', 'http:'].includes(url.protocol)) throw new Error('The authorization endpoint is not an HTTP URL.');
  for (const pair of Object.entries({ ...flow, client_id, scope, nonce, state, redirect_uri: here })) url.searchParams.set(...pair);
  location.replace(url);
}

async function checkedVerifier() {
  const kept = document.cookie.split('; ').filter((one) => one.startsWith(\`\${cookie}=\`));
  for (const verifier of kept.map((one) => one.slice(cookie.length + 1))) {
    if (verifier && came.get('state') === (await stateOf(verifier))) return verifier;
  }
  throw new Error('This login has expired, or it was not started in this browser.');
}

async function exchanged(code, code_verifier) {
  const body = new URLSearchParams({ grant_type: 'authorization_code', code, client_id, code_verifier, redirect_uri: here });
  const reply = await fetch(token_endpoint, { method: 'POST', body });
  if (!reply.ok) throw new Error('This took too long, or the page was opened twice.');
  return (await reply.json()).id_token;
}

async function bring(id_token) {
  const reply = await fetch(here, { method: 'POST', body: new URLSearchParams({ id_token }) });
  if (!reply.ok) throw new Error((await reply.json()).detail);
  keep('', 0);
  location.replace(reply.redirected ? reply.url : '/');
}

try {
  if (['error', 'id_token', 'code'].some((name) => came.has(name))) {
    const verifier = await checkedVerifier();
    if (came.has('error')) throw new Error(\`You are not logged in (\${came.get('error')}).\`);
    await bring(came.get('id_token') ?? (await exchanged(came.get('code'), verifier)));
  } else {
    await ask();
  }
} catch (error) {
  const again = Object.assign(document.createElement('a'), { href: here, textContent: 'Try again' });
  document.getElementById('says').replaceChildren(\`\${error.message} \`, again);
}
</script>
`;
