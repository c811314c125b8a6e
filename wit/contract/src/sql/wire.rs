//! The messages between SQLite's sandbox (`host/sqlite`) and what runs it: a node or a test host. `wit/js/testing/sqlite.js` has the same
//! encoding.
//!
//! Numbers are little-endian. Strings, blobs and lists start with their length in 4 bytes, and enums with one byte.

use super::types::{Column, Parameter, Rows, SqlError, Value};

/// The database file is stored in blocks of this size, whatever its page size is.
pub const BLOCK_BYTES: usize = 4096;

/// Compares two versions of a block that [`Call::Open`] has read. The number of pages and the free list in the file's header don't
/// count, because each transaction reads them again.
pub fn is_same_schema(number: u32, before: &[u8], now: &[u8]) -> bool {
    let ignored = if number == 0 { 28..40 } else { 0..0 };
    now[..ignored.start] == before[..ignored.start] && now[ignored.end..] == before[ignored.end..]
}

/// A file of the directory `migrations`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    pub name: String,
    pub sql: String,
}

impl From<(String, String)> for Migration {
    fn from((name, sql): (String, String)) -> Migration {
        Migration { name, sql }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Call {
    /// Opens the database and reads its schema. It is the first call.
    Open,
    Execute {
        statements: String,
        parameters: Vec<Parameter>,
        may_write: bool,
    },
    /// Checks deferred constraints, and writes the changed blocks. If the request has done nothing but delete rows, `changes` in
    /// the response is their number, and otherwise 0.
    Commit,
    /// Applies the migrations that the database lacks, and returns their names. Those up to the number `baseline` are only
    /// recorded.
    Migrate {
        migrations: Vec<Migration>,
        baseline: Option<u64>,
    },
}

pub type Response = Result<Rows, SqlError>;

pub trait Wire: Sized {
    fn write(&self, to: &mut Vec<u8>);
    fn read(from: &mut &[u8]) -> Option<Self>;

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(256);
        self.write(&mut bytes);
        bytes
    }

    /// Returns None unless the bytes are exactly one value.
    fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        Self::read(&mut bytes).filter(|_| bytes.is_empty())
    }
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Wire for $number {
            fn write(&self, to: &mut Vec<u8>) {
                to.extend_from_slice(&self.to_le_bytes());
            }

            fn read(from: &mut &[u8]) -> Option<Self> {
                Some(Self::from_le_bytes(from.split_off(..size_of::<Self>())?.try_into().ok()?))
            }
        }
    )*};
}

macro_rules! records {
    ($($record:ident { $($field:ident),* })*) => {$(
        impl Wire for $record {
            fn write(&self, to: &mut Vec<u8>) {
                $(self.$field.write(to);)*
            }

            fn read(from: &mut &[u8]) -> Option<Self> {
                Some($record { $($field: Wire::read(from)?),* })
            }
        }
    )*};
}

numbers!(u32, u64, i64, f64);
records! {
    Parameter { name, value }
    Column { name, declared_type }
    Rows { columns, values, changes, last_insert_rowid }
    SqlError { code, message }
    Migration { name, sql }
}

fn write_bytes(bytes: &[u8], to: &mut Vec<u8>) {
    (bytes.len() as u32).write(to);
    to.extend_from_slice(bytes);
}

fn read_bytes<'a>(from: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::read(from)?;
    from.split_off(..length as usize)
}

fn tagged(tag: u8, content: &impl Wire, to: &mut Vec<u8>) {
    to.push(tag);
    content.write(to);
}

impl Wire for String {
    fn write(&self, to: &mut Vec<u8>) {
        write_bytes(self.as_bytes(), to);
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        str::from_utf8(read_bytes(from)?).ok().map(Into::into)
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn write(&self, to: &mut Vec<u8>) {
        (self.len() as u32).write(to);
        self.iter().for_each(|item| item.write(to));
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        (0..u32::read(from)?).map(|_| T::read(from)).collect()
    }
}

impl Wire for Value {
    fn write(&self, to: &mut Vec<u8>) {
        match self {
            Value::Null => to.push(0),
            Value::Integer(number) => tagged(1, number, to),
            Value::Real(number) => tagged(2, number, to),
            Value::Text(text) => tagged(3, text, to),
            Value::Blob(bytes) => {
                to.push(4);
                write_bytes(bytes, to);
            }
        }
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        match from.split_off_first()? {
            0 => Some(Value::Null),
            1 => Wire::read(from).map(Value::Integer),
            2 => Wire::read(from).map(Value::Real),
            3 => Wire::read(from).map(Value::Text),
            4 => read_bytes(from).map(|bytes| Value::Blob(bytes.into())),
            _ => None,
        }
    }
}

impl Wire for Call {
    fn write(&self, to: &mut Vec<u8>) {
        match self {
            Call::Open => to.push(0),
            Call::Execute { statements, parameters, may_write } => {
                tagged(1, statements, to);
                parameters.write(to);
                to.push((*may_write).into());
            }
            Call::Commit => to.push(2),
            Call::Migrate { migrations, baseline } => {
                tagged(3, migrations, to);
                Vec::from_iter(*baseline).write(to);
            }
        }
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        Some(match from.split_off_first()? {
            0 => Call::Open,
            1 => Call::Execute {
                statements: Wire::read(from)?,
                parameters: Wire::read(from)?,
                may_write: *from.split_off_first()? == 1,
            },
            2 => Call::Commit,
            3 => Call::Migrate { migrations: Wire::read(from)?, baseline: Vec::read(from)?.pop() },
            _ => return None,
        })
    }
}

impl Wire for Response {
    fn write(&self, to: &mut Vec<u8>) {
        match self {
            Ok(rows) => tagged(0, rows, to),
            Err(error) => tagged(1, error, to),
        }
    }

    fn read(from: &mut &[u8]) -> Option<Self> {
        match from.split_off_first()? {
            0 => Wire::read(from).map(Ok),
            1 => Wire::read(from).map(Err),
            _ => None,
        }
    }
}
