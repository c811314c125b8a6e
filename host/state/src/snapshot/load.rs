//! Loads a snapshot's content into memory. `restore.rs` then compiles its modules and builds the state.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use super::read::Sink;
use super::{Header, Summary};
use crate::Activation;
use crate::map::{Builder, Entry, Map};

/// The content of a whole snapshot.
#[derive(Debug)]
pub struct LoadedSnapshot {
    pub header: Header,
    /// Each module's store and idempotency records.
    pub stores: Vec<(Map, Map)>,
    /// The bytes of all modules, by digest.
    pub code: BTreeMap<[u8; 32], Bytes>,
    /// The bytes of all unfinished uploads, concatenated.
    pub upload_data: Vec<u8>,
}

impl LoadedSnapshot {
    pub fn module(&self, activation: &Activation) -> Bytes {
        self.code.get(&activation.digest).filter(|_| activation.bytes > 0).cloned().unwrap_or_default()
    }
}

/// A [`Sink`] that collects everything.
#[derive(Default)]
pub(super) struct LoadSink {
    stores: Vec<(Builder, Builder)>,
    modules: Vec<u8>,
    upload_data: Vec<u8>,
}

impl LoadSink {
    pub(super) fn finish(self, summary: Summary) -> LoadedSnapshot {
        let LoadSink { mut stores, modules, upload_data } = self;
        stores.resize_with(summary.header.mounts.len(), Default::default);
        let stores = stores.into_iter().map(|(map, records)| (map.finish(), records.finish())).collect();
        let mut modules = Bytes::from(modules);
        let code =
            summary.header.modules().map(|module| (module.digest, modules.split_to(module.bytes as usize))).collect();
        LoadedSnapshot { header: summary.header, stores, code, upload_data }
    }

    fn store(&mut self, mount: usize) -> &mut (Builder, Builder) {
        if self.stores.len() <= mount {
            self.stores.resize_with(mount + 1, Default::default);
        }
        &mut self.stores[mount]
    }
}

impl Sink for LoadSink {
    fn module(&mut self, part: &[u8]) -> io::Result<()> {
        self.modules.extend_from_slice(part);
        Ok(())
    }

    fn upload_data(&mut self, part: &[u8]) -> io::Result<()> {
        self.upload_data.extend_from_slice(part);
        Ok(())
    }

    fn entry(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.store(mount).0.push(Entry::new(key, value));
        Ok(())
    }

    fn idempotency_record(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.store(mount).1.push(Entry::new(key, value));
        Ok(())
    }
}
