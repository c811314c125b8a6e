import { relations, sql } from 'drizzle-orm';
import { drizzle } from 'drizzle-orm/durable-sqlite';
import { blob, integer, sqliteTable, text } from 'drizzle-orm/sqlite-core';
import { Hono } from 'hono';
import { DAY, Sessions } from 'raftlet/auth';

const users = sqliteTable('users', { id: integer().primaryKey(), name: text().notNull(), admin: integer({ mode: 'boolean' }).default(false) });
const posts = sqliteTable('posts', { author: integer().notNull(), tags: text({ mode: 'json' }) });
const files = sqliteTable('files', { bytes: blob({ mode: 'buffer' }), json: blob({ mode: 'json' }), big: blob({ mode: 'bigint' }) });
const schema = {
  users,
  posts,
  ofUsers: relations(users, ({ many }) => ({ posts: many(posts) })),
  ofPosts: relations(posts, ({ one }) => ({ user: one(users, { fields: [posts.author], references: [users.id] }) })),
};
const db = (c) => drizzle(c.env.store, { schema });

const app = new Hono();

app.get('/users', async (c) => c.json(await db(c).query.users.findMany({ with: { posts: { columns: { tags: true } } }, orderBy: users.id })));
app.post('/users/:name', async (c) => c.json(await db(c).insert(users).values({ name: c.req.param('name'), admin: true }).returning()));
app.post('/posts/:author', (c) => {
  c.env.store.put('posted', true);
  db(c).insert(posts).values({ author: Number(c.req.param('author')), tags: ['new'] }).run();
  return c.body(null, Number(c.req.query('status') ?? 204));
});

app.post('/nested', (c) => {
  const add = (name) => c.env.sql.exec('insert into users (name) values (?)', name);
  db(c).transaction((outer) => {
    try {
      outer.transaction((inner) => {
        add('undone');
        c.env.store.put('posted', true);
        inner.rollback();
      });
    } catch {
      add('kept');
    }
  });
  return c.body(null, 204);
});

app.get('/posted', (c) => c.json(c.env.store.list().size));
app.get('/write', (c) => c.json(c.env.sql.exec('delete from users').rowsWritten));
app.get('/values', (c) => {
  const bindings = [2n ** 63n - 1n, -(2 ** 53 - 1), 0.1, Infinity, 'a\0é😀', new Uint8Array([9, 0, 255]).subarray(1), new ArrayBuffer(0), null, true];
  const [row] = c.env.sql.exec(`select ${bindings.map(() => '?')}`, ...bindings).raw();
  return c.json(row.map((value) => (value instanceof ArrayBuffer ? [...new Uint8Array(value)] : `${typeof value} ${value}`)));
});

// Two tasks insert two rows each. The query says how each one is wrapped, how long it waits, and which one fails.
app.post('/concurrent', async (c) => {
  const wrappers = { transaction: (work) => db(c).transaction(work), savepoint: (work) => c.env.store.savepoint(work), plain: (work) => work() };
  const task = (name) => {
    const [wrapper, waits] = c.req.queries(name);
    return wrappers[wrapper](async () => {
      c.env.sql.exec('insert into scratch values (?)', name);
      for (let count = 0; count < waits; count++) await null;
      c.env.sql.exec('insert into scratch values (?)', name);
      if (c.req.query('fails') === name) throw new Error('it fails');
    });
  };
  c.env.sql.exec('create temp table scratch (name)');
  await Promise.allSettled(['a', 'b'].map(task));
  // This throws if a savepoint is still open.
  c.env.schedule.cancel('POST /nothing');
  return c.json(c.env.sql.exec("select group_concat(name, '' order by name) as names from scratch").one().names);
});

app.post('/run', (c) => c.json(db(c).run(sql`insert into users (name) values (${'ann'})`)));
app.post('/blobs', (c) => {
  const { bytes, json, big } = db(c).insert(files).values({ bytes: new Uint8Array([0, 255]), json: ['é😀'], big: 2n ** 70n }).returning().get();
  return c.json([bytes.toString('hex'), json, String(big), typeof Buffer]);
});

const stamp = (name, env) => env.sql.exec('select token from accounts where name = ?', name).toArray()[0]?.token;
const sessions = (c) => new Sessions(c.req.raw, c.env, c.req.query('stamp') === 'no' ? {} : { stamp });
app.post('/in/:name', (c) => {
  const token = sessions(c).beginBearer(c.req.param('name'), DAY, { account: c.req.query('account') });
  c.env.sql.exec('insert or ignore into accounts (name) values (?)', c.req.param('name'));
  return c.json(token);
});
app.post('/out', (c) => c.json(sessions(c).end()));
app.get('/me', (c) => c.json(sessions(c).user ?? null));
app.post('/sql', (c) => c.json(c.env.sql.exec(c.req.query('q')).toArray()));

export const headers = ['authorization'];
export default app;
