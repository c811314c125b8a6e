//! Compiled code. Modules with the same bytes share it, which saves memory, file descriptors and compilation, and lets
//! them reuse each other's warm instance slots.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raftlet_program::{Limits, LocalFault};

use super::component::EntryPoint;
use super::error::ModuleError;
use super::inspect::Inspection;
use super::runtime::Runtime;
use super::sql::Sqlite;

static DESCRIPTORS: AtomicUsize = AtomicUsize::new(0);

/// How many file descriptors the compiled code of this process holds: one for the initial image of each linear memory.
pub fn descriptors() -> usize {
    DESCRIPTORS.load(Relaxed)
}

pub(super) struct Code {
    pub inspection: Inspection,
    pub apply: EntryPoint,
    pub query: EntryPoint,
    pub level_min: u32,
    /// Its name in the cache on disk.
    pub cache_name: String,
    pub _descriptors: Descriptors,
}

/// Counts towards [`descriptors`] until it is dropped.
pub(super) struct Descriptors(usize);

impl Descriptors {
    pub fn new(count: usize) -> Descriptors {
        DESCRIPTORS.fetch_add(count, Relaxed);
        Descriptors(count)
    }
}

impl Drop for Descriptors {
    fn drop(&mut self) {
        DESCRIPTORS.fetch_sub(self.0, Relaxed);
    }
}

/// A module's digest, and whether it counts its call depth.
type Key = ([u8; 32], bool);

/// The code that is in use.
#[derive(Default)]
pub(super) struct LiveCode {
    modules: Mutex<HashMap<Key, Slot>>,
    /// Compiled for the first module that uses it, with and without depth counting.
    sqlite: [Mutex<Option<Arc<Sqlite>>>; 2],
}

#[derive(Default)]
struct Slot {
    code: Weak<Code>,
    /// Held during compilation, so that it happens once.
    compiling: Arc<Mutex<()>>,
}

impl LiveCode {
    pub fn get_or_compile(
        &self,
        key: Key,
        compile: impl FnOnce() -> Result<Code, ModuleError>,
    ) -> Result<Arc<Code>, ModuleError> {
        let compiling = self.modules.lock().entry(key).or_default().compiling.clone();
        let _guard = compiling.lock();
        if let Some(code) = self.modules.lock().get(&key).and_then(|slot| slot.code.upgrade()) {
            return Ok(code);
        }
        let compiled = compile().map(Arc::new);
        let mut all = self.modules.lock();
        all.retain(|_, slot| slot.code.strong_count() > 0 || Arc::strong_count(&slot.compiling) > 1);
        compiled.inspect(|code| all.entry(key).or_default().code = Arc::downgrade(code))
    }

    pub fn sqlite(&self, runtime: &Runtime, limits: &Limits) -> Result<Arc<Sqlite>, ModuleError> {
        if !runtime.pools.has_sql {
            return Err(LocalFault("modules with SQL need 25 GiB of address space; raise `ulimit -v`".into()).into());
        }
        let mut sqlite = self.sqlite[usize::from(limits.counts_depth)].lock();
        match &*sqlite {
            Some(compiled) => Ok(compiled.clone()),
            None => Ok(sqlite.insert(Arc::new(Sqlite::compile(runtime, limits)?)).clone()),
        }
    }

    pub fn cache_names(&self) -> HashSet<String> {
        let sqlite = |code: &Code| code.apply.sqlite.as_ref().map(|sqlite| sqlite.cache_name.clone());
        let names = |code: Arc<Code>| sqlite(&code).into_iter().chain([code.cache_name.clone()]);
        self.modules.lock().values().filter_map(|slot| slot.code.upgrade()).flat_map(names).collect()
    }
}
