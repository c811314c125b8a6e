//! Seeded random schemas and statements on three tables. Many of the statements fail.

use fastrand::Rng;

pub struct Generator(pub Rng);

impl Generator {
    /// Replaces each placeholder, such as `$T` for a table, with a random choice.
    fn expand(&mut self, template: &str) -> String {
        let mut parts = template.split('$');
        let mut text = parts.next().unwrap().to_owned();
        for part in parts {
            let choices: &[&str] = match &part[..1] {
                "T" => &["t0", "t1", "t2"],
                "C" => &["a", "b", "c"],
                "N" => &["0", "1", "2", "3", "5", "8", "13", "21"],
                "V" => &[
                    "$N",
                    "$N$N",
                    "null",
                    "$N.5",
                    "'w$N x$N'",
                    "x'00ff'",
                    "printf('%.$N00c', 'y')",
                    "-9223372036854775807",
                ],
                "K" => &[
                    "",
                    "",
                    "",
                    "integer",
                    "text",
                    "real",
                    "unique",
                    "default 7 not null",
                    "check ($C is not 13)",
                    "$F",
                ],
                "F" => &["references $T on delete cascade", "references $T on delete set null", "references $T"],
                "O" => &["", "", "or ignore", "or replace", "or abort"],
                "W" => &["$C < $V", "$C is $V", "id % 3 = 1", "id > $N$N", "$C like 'w%'", "id in (select $C from $T)"],
                "E" => &["$V", "$C", "$C || 'z'", "id * 2", "json_array(id, typeof($C))", "length($C)"],
                other => panic!("no placeholder {other}"),
            };
            let choice = choices[self.0.usize(..choices.len())];
            text += &(self.expand(choice) + &part[1..]);
        }
        text
    }

    fn one_of(&mut self, templates: &[&str]) -> String {
        let template = templates[self.0.usize(..templates.len())];
        self.expand(template)
    }

    pub fn schema(&mut self) -> Vec<String> {
        let tables = (0..3).map(|number| format!("create table t{number} (id integer primary key, a $K, b $K, c $K)"));
        tables.chain(["create virtual table words using fts5 (text)".into()]).map(|table| self.expand(&table)).collect()
    }

    pub fn read(&mut self) -> String {
        self.one_of(&[
            "select * from $T where $W order by id",
            "select * from $T where id = $N",
            "select count(*), total(length($C)), max($C) from $T",
            "select x.id, y.$C from $T x left join $T y on x.$C = y.id order by 1, 2 limit 20 offset $N",
            "select distinct typeof($C) from $T order by 1",
            "select id, rank() over (partition by $C order by id desc) from $T order by id limit 30",
            "select rowid from words('w$N') order by rank, rowid",
            "select name, sql from sqlite_schema order by name",
        ])
    }

    fn write(&mut self) -> String {
        self.one_of(&[
            "insert $O into $T (a, b, c) values ($V, $V, $V)",
            "insert $O into $T values ($N, $V, $V, $V), ($N$N, $V, $V, $V) returning id",
            "insert or ignore into $T (a, b, c) select $E, $E, $E from $T order by id limit $N",
            "insert into $T (id, a, b, c) values ($N, $V, $V, $V) on conflict (id) do update set a = excluded.b",
            "update $O $T set $C = $E where $W",
            "delete from $T where $W and $W",
            "insert into words select quote($C) from $T order by id limit $N",
            "delete from words where rowid % 5 = $N",
        ])
    }

    pub fn statement(&mut self) -> String {
        match self.0.u8(..20) {
            0..2 => self.one_of(&[
                "create index i$N on $T ($C, $C)",
                "create unique index i$N on $T ($C) where id > 20",
                "drop index i$N",
                "create trigger g$N after update on $T begin insert into words values ('w1 ' || new.id); end",
                "drop trigger g$N",
                "create table s$N as select * from $T",
                "drop table s$N",
            ]),
            2..7 => self.read(),
            7 => format!("savepoint s; {}; {}; release s", self.write(), self.one_of(&["rollback to s", "select 1"])),
            _ => self.write(),
        }
    }

    /// A statement that changes or reads the state of the connection, or whose result native SQLite wouldn't repeat.
    pub fn stateful(&mut self) -> String {
        self.one_of(&[
            "select last_insert_rowid(), changes(), total_changes(), random()",
            "insert into $T (a, b, c) values (random(), randomblob($N00), current_timestamp)",
            "create temp table t$N (a, b, c)",
            "create temp trigger x before insert on $T begin select raise(abort, 'leaked'); end",
            "pragma foreign_keys = off",
            "pragma reverse_unordered_selects = on",
            "pragma query_only = on",
            "pragma cache_size = $N",
            "select a from $T limit 3",
            "select * from pragma_page_count, pragma_freelist_count, pragma_data_version",
            "explain query plan select * from $T where $C = 1 and $C > 2",
            "analyze",
            "insert or rollback into $T (id) values ($N)",
        ])
    }
}
