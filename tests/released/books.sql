-- The second migration of the SQL project that `raftlet module new --sql` creates. It rebuilds the table, and adds one of each kind of
-- schema object.
create table rebuilt (
    id integer primary key autoincrement,
    text text not null,
    done integer not null default false,
    token blob not null default (randomblob(8)),
    added text not null default (datetime())
) strict;
insert into rebuilt (id, text, done) select id, text, done from tasks;
drop table tasks;
alter table rebuilt rename to tasks;
create index open_tasks on tasks (text) where not done;
create view progress as select count(*) as tasks, sum(done) as done from tasks;
create table comments (task integer not null references tasks on delete cascade, number integer, text text, primary key (task, number))
    without rowid;
create virtual table search using fts5(text);
insert into search (rowid, text) select id, text from tasks;
create trigger searchable after insert on tasks begin
    insert into search (rowid, text) values (new.id, new.text);
end;
