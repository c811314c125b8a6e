//! What a verification has found in one table, and the messages that tell operators about it.

use serde::{Deserialize, Serialize};

/// How many affected records a warning names.
const EXAMPLES_MAX: usize = 3;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Findings {
    pub table: String,
    pub records: u64,
    /// A migration has changed primary keys.
    pub is_rekeyed: bool,
    pub indexes: Vec<IndexFindings>,
    /// The indexes that had entries at the start. No other can have obsolete ones.
    pub stored_indexes: Vec<String>,
    /// Copies that `convert` of release 0.3.0 left under their old keys.
    pub copies_removed: u64,
    pub unreadable: Sample,
    pub misplaced: Sample,
    pub lost_floats: Sample,
    /// Records for which the module's types disagree about the index entries.
    pub disputed: Sample,
    /// How many entries of unreadable records have been noted.
    pub notes: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct IndexFindings {
    pub name: String,
    /// Some record belongs in this index.
    pub is_defined: bool,
    /// The index was known to be wrong before the first record was checked.
    pub was_blocked: bool,
    pub is_unique: bool,
    /// The sum of the hashes of the entries that the records produce.
    pub checksum: u64,
    /// A record's entry can't be stored, so the index stays blocked.
    pub has_failed: bool,
    pub added: u64,
    pub removed: u64,
    pub duplicates: Sample,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Sample {
    count: u64,
    examples: Vec<String>,
}

impl Sample {
    pub fn add(&mut self, example: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example());
        }
    }

    fn warning(&self, subject: &str, problem: &str, remedy: &str) -> Option<String> {
        let more = if self.count > self.examples.len() as u64 { "; …" } else { "" };
        let (records, examples) = (counted(self.count, "record", "records"), self.examples.join("; "));
        (self.count > 0).then(|| format!("{subject}: {records} {problem} ({examples}{more}). {remedy}"))
    }
}

impl IndexFindings {
    pub fn is_affected(&self) -> bool {
        self.was_blocked || self.has_failed || self.added > 0 || self.removed > 0
    }
}

impl Findings {
    pub fn index(&mut self, name: &str) -> &mut IndexFindings {
        let at = self.indexes.iter().position(|index| index.name == name).unwrap_or_else(|| {
            self.indexes.push(IndexFindings { name: name.into(), ..IndexFindings::default() });
            self.indexes.len() - 1
        });
        &mut self.indexes[at]
    }

    pub fn changes(&self) -> Vec<String> {
        let (table, mut changes) = (&self.table, Vec::new());
        if self.is_rekeyed {
            changes.push(format!("table {table:?}: move records to new keys"));
        }
        if self.copies_removed > 0 {
            let records = counted(self.copies_removed, "copy of a record", "copies of records");
            changes.push(format!("table {table:?}: remove {records} under an old key"));
        }
        for IndexFindings { name, is_defined, added, removed, .. } in
            self.indexes.iter().filter(|own| own.is_affected())
        {
            let entries = |count: &u64| counted(*count, "entry", "entries");
            let action = match (added, removed) {
                (0, 0) => "rebuild it".into(),
                (0, _) if !is_defined => format!("drop it, with {}", entries(removed)),
                (0, _) => format!("remove {}", entries(removed)),
                (_, 0) => format!("add {}", entries(added)),
                _ => format!("add {}, remove {}", entries(added), entries(removed)),
            };
            changes.push(format!("index {name:?} of table {table:?}: {action}"));
        }
        changes
    }

    pub fn warnings(&self) -> Vec<String> {
        let table = format!("table {:?}", self.table);
        let duplicates = self.indexes.iter().map(|index| {
            index.duplicates.warning(
                &format!("unique index {:?} of {table}", index.name),
                "with a duplicate value",
                "Existing duplicates stay in the index until you change or delete them",
            )
        });
        let others = [
            self.unreadable.warning(
                &table,
                "that this version can't read",
                "Requests that load one fail; migrate the data, or change it with `raftlet data`",
            ),
            self.misplaced.warning(
                &table,
                "stored under another key than `key()` returns",
                "Move them with `convert` in a migration, or delete them with `raftlet data`",
            ),
            self.lost_floats.warning(
                &table,
                "with null in place of a float",
                "It is read as 0; SDKs before 0.4.0 stored NaN and infinity as null",
            ),
            self.disputed.warning(
                &table,
                "whose indexes depend on the type that saves it",
                "Give all types that are saved in one table the same `indexes()`",
            ),
        ];
        duplicates.chain(others).flatten().collect()
    }
}

fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
