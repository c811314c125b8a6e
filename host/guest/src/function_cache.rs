//! A cache of compiled functions, so that a slightly changed module recompiles quickly. Only `raftlet dev` uses it.
//! `cache.rs` stores the file.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

use parking_lot::{Mutex, MutexGuard};
use wasmtime::CacheStore;

use super::cache;

const FILE: &str = "functions";

/// wasmtime's incremental compilation cache. A key is a hash of the function, the compiler's settings and its version.
#[derive(Debug)]
pub(super) struct FunctionCache {
    dir: PathBuf,
    /// Functions of the previous module. They are read on first use.
    previous: OnceLock<HashMap<Vec<u8>, Vec<u8>>>,
    /// Functions of the module that is being compiled.
    current: Mutex<HashMap<Vec<u8>, Vec<u8>>>,
}

impl FunctionCache {
    pub(super) fn new(dir: PathBuf) -> FunctionCache {
        FunctionCache { dir, previous: OnceLock::new(), current: Mutex::default() }
    }

    fn previous(&self) -> &HashMap<Vec<u8>, Vec<u8>> {
        self.previous.get_or_init(|| {
            let bytes = cache::find(&self.dir, FILE).unwrap_or_default();
            let mut rest = bytes.as_slice();
            std::iter::from_fn(|| take(&mut rest).zip(take(&mut rest))).collect()
        })
    }

    /// Saves the functions of the module that was just compiled, and drops all others.
    pub(super) fn write(&self) -> io::Result<()> {
        let mut bytes = Vec::new();
        for part in self.current().iter().flat_map(|(key, value)| [key, value]) {
            bytes.extend((part.len() as u64).to_le_bytes());
            bytes.extend(part);
        }
        fs::create_dir_all(&self.dir)?;
        cache::save(&self.dir, FILE, &bytes)
    }

    fn current(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Vec<u8>>> {
        self.current.lock()
    }
}

/// Reads one length-prefixed byte string.
fn take(bytes: &mut &[u8]) -> Option<Vec<u8>> {
    let length = u64::from_le_bytes(*bytes.split_off(..8)?.first_chunk()?);
    bytes.split_off(..length as usize).map(<[u8]>::to_vec)
}

impl CacheStore for FunctionCache {
    fn get(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        let value = self.previous().get(key)?;
        self.current().insert(key.to_vec(), value.clone());
        Some(Cow::Borrowed(value))
    }

    fn insert(&self, key: &[u8], value: Vec<u8>) -> bool {
        self.current().insert(key.to_vec(), value);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::compiler;

    #[test]
    fn only_functions_of_last_module_are_cached() {
        let dir = tempfile::tempdir().unwrap();
        let read = || FunctionCache::new(dir.path().join("functions"));
        let first = read();
        assert!(first.insert(b"one", b"code of one".to_vec()) && first.insert(b"two", Vec::new()));
        assert_eq!(first.get(b"one"), None, "it was not there before");
        first.write().unwrap();
        let second = read();
        assert_eq!(second.get(b"one").unwrap(), &b"code of one"[..]);
        assert!(second.insert(b"three", b"3".to_vec()));
        second.write().unwrap();
        let third = read();
        let found = [&b"one"[..], b"two", b"three"].map(|key| third.get(key).is_some());
        assert_eq!(found, [true, false, true]);
    }

    #[test]
    fn cached_functions_produce_identical_code() {
        let dir = tempfile::tempdir().unwrap();
        let module =
            wat::parse_str(r#"(component (core module (func (export "f") (result i32) i32.const 7)))"#).unwrap();
        let compile = |functions| compiler(false, true, functions).unwrap().precompile_component(&module).unwrap();
        let new = compile(None);
        for is_known in [false, true] {
            let functions = Arc::new(FunctionCache::new(dir.path().into()));
            assert_eq!(functions.previous().is_empty(), !is_known);
            assert_eq!(compile(Some(functions.clone())), new);
            functions.write().unwrap();
        }
    }
}
