//! The SQL state of one instance. `T` is the host's state, which contains it. `sql/sandbox.rs` runs SQLite on it.

use std::sync::Arc;

use wasmtime::{InstancePre, Memory, TypedFunc};

/// The compiled module, which all modules share.
pub struct Sqlite<T: 'static> {
    pub pre: InstancePre<T>,
    /// The stack and the constants come before this address.
    pub variables_start: usize,
    pub cache_name: String,
}

/// The database of one module instance.
pub struct Session<T: 'static> {
    /// None for a module without SQL.
    pub code: Option<Arc<Sqlite<T>>>,
    pub time_ms: u64,
    pub instance: Option<Instance>,
    /// The memory of a new instance, from `variables_start` on.
    pub initial: Vec<u8>,
    /// The same with the database open. Empty if there is none.
    pub image: Vec<u8>,
    /// The blocks that the image was made from.
    pub schema: Vec<(u32, Vec<u8>)>,
    pub is_opening: bool,
    /// The current request has made a call, since its last rollback.
    pub is_in_use: bool,
    pub has_uncommitted: bool,
}

#[derive(Clone)]
pub struct Instance {
    pub memory: Memory,
    pub variables_start: usize,
    pub input: TypedFunc<u32, u32>,
    pub run: TypedFunc<(), u64>,
    pub heap_end: TypedFunc<(), u32>,
}

impl<T> Session<T> {
    pub fn new(code: Option<Arc<Sqlite<T>>>, time_ms: u64) -> Self {
        let (instance, initial, image, schema, is_opening, is_in_use, has_uncommitted) = Default::default();
        Session { code, time_ms, instance, initial, image, schema, is_opening, is_in_use, has_uncommitted }
    }

    pub fn was_used(&self) -> bool {
        self.instance.is_some()
    }

    pub fn has_uncommitted(&self) -> bool {
        self.has_uncommitted
    }

    /// Drops the transaction. The next call starts from the image.
    pub fn reset(&mut self) {
        (self.is_in_use, self.has_uncommitted) = (false, false);
    }
}
