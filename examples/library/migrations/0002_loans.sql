create table loans (
    book integer primary key references books,
    reader text not null,
    due text not null default (date('now', '+14 days'))
) strict;

create index loans_by_reader on loans (reader);
