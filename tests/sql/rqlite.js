// Uses the example `sql` at RAFTLET_URL through rqlite's own client.
// The client needs @babel/runtime, but doesn't declare it.
import assert from 'node:assert/strict';
import rqlite from 'rqlite-js';

const client = new rqlite.DataApiClient(process.env.RAFTLET_URL);

await client.execute('create table people (id integer primary key, name text unique, age integer)');
const inserted = await client.execute([['insert into people (name, age) values (?, ?)', 'ann', 20], ['insert into people (name) values (:name)', { name: 'bob' }]]);
assert.deepEqual([inserted.get(1).getLastInsertId(), inserted.get(1).getRowsAffected()], [2, 1]);

const failed = await client.execute(["insert into people (name) values ('cy')", "insert into people (name) values ('ann')"], { atomic: true, transaction: true });
assert.equal(failed.getFirstError().message, 'UNIQUE constraint failed: people.name');

const people = await client.query('select name, age from people order by id', { level: 'strong' });
assert.deepEqual(people.toArray(), [{ name: 'ann', age: 20 }, { name: 'bob', age: null }]);
