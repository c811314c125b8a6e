// A module with tasks, for tests. In a thread of its own it is also a node that has troubles: test hosts replace the clock and `fetch` of their
// thread, which a worker needs.
import { createServer } from 'node:http';
import { isMainThread, parentPort } from 'node:worker_threads';
import { Tasks } from '../tasks/tasks.js';
import { TestHost } from '../testing/test.js';

export const [SECOND, LEASE] = [1_000, 10_000];
const mail = new Tasks('/mail', { maxAttempts: 3, leaseMs: LEASE, backoffMs: SECOND, backoffMaxMs: 60_000 });

const sent = ({ data }, by, { store }) => {
  store.put(`sent/${data}`, (store.get(`sent/${data}`) ?? 0) + 1);
  if (by === 'nobody') return new Response('nobody sends nothing', { status: 409 });
};
export const machine = {
  async fetch(request, env) {
    const { pathname } = new URL(request.url);
    if (pathname === '/send') return Response.json((await request.json()).map((text) => mail.add(env, text)));
    if (pathname === '/sent') return Response.json(Object.fromEntries(env.store.list({ prefix: 'sent/' })));
    if (pathname === '/keys') return Response.json([...env.store.list({ prefix: 'raftlet-' }).keys()]);
    if (pathname === '/damage') {
      const [id, value] = await request.json();
      const key = `raftlet-tasks/%2Fmail/${id}`;
      return Response.json(value ? (env.store.put(key, value) ?? true) : env.store.delete(key));
    }
    if (pathname.startsWith('/unsend/')) return Response.json(mail.cancel(env, pathname.slice(8)));
    return mail.fetch(request, env, sent) ?? new Response('', { status: 404 });
  },
};

/** Refuses every third request, and breaks off after every fifth command. Its clock goes on with each request. */
function serve() {
  const [host, answers] = [new TestHost(machine), new Map()];
  let [count, last] = [0, Promise.resolve()];
  const server = createServer(async (request, response) => {
    const { method, url, headers } = request;
    const body = Buffer.concat(await request.toArray());
    const number = ++count;
    if (number % 3 === 0) return response.writeHead(503).end('not now');
    const key = headers['idempotency-key'] ?? number;
    last = last.then(async () => {
      if (answers.has(key)) return;
      host.caller = headers.authorization;
      await host.advance(SECOND / 10);
      const answer = await host.fetch(url, { method, body: method === 'GET' ? undefined : body });
      answers.set(key, [answer.status, await answer.text()]);
    });
    await last;
    const [status, text] = answers.get(key);
    if (method === 'POST' && number % 5 === 0) return response.destroy();
    response.writeHead(status, { 'content-type': 'application/json' }).end(text);
  });
  server.listen(0, '127.0.0.1', () => parentPort.postMessage(server.address().port));
}

if (!isMainThread) serve();
