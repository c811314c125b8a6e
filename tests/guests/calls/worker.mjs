// Makes the calls of the module `calls`: RAFTLET_TOKEN=... node worker.mjs http://localhost:8080 http://localhost:8081
// Start as many as you like, anywhere.
import { Client } from '../../../wit/js/tasks/worker.js';

const [first = 'http://localhost:8080', ...others] = process.argv.slice(2);
const client = new Client([first, ...others], { token: process.env.RAFTLET_TOKEN });

await client.work('/calls', 16, async ({ id, data: { job, url, body, seconds } }) => {
  const headers = { 'content-type': 'application/json', 'idempotency-key': id };
  const response = await fetch(url, { method: 'POST', headers, body: JSON.stringify(body), signal: AbortSignal.timeout(seconds * 1_000) });
  await response.arrayBuffer();
  if (response.status >= 500) throw new Error(`${url} answers with ${response.status}`);
  console.log(`${job} ${id}: ${response.status}`);
  return response.status;
});
