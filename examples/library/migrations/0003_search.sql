create virtual table search using fts5 (title, author, content = books, content_rowid = id);

insert into search (search) values ('rebuild');

create trigger index_book after insert on books begin
    insert into search (rowid, title, author) values (new.id, new.title, new.author);
end;

create trigger unindex_book after delete on books begin
    insert into search (search, rowid, title, author) values ('delete', old.id, old.title, old.author);
end;

create trigger reindex_book after update on books begin
    insert into search (search, rowid, title, author) values ('delete', old.id, old.title, old.author);
    insert into search (rowid, title, author) values (new.id, new.title, new.author);
end;
