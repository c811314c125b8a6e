//! The list of all modules, sorted by path. Every batch publishes a new copy of it and every request searches it, so
//! neither touches every module.

use std::collections::{BTreeSet, HashMap};
use std::ops::{Index, IndexMut};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftlet_program::schedule::{self, ScheduleKey};

use super::Mount;
use super::activation::{PATH_BYTES_MAX, ROOT};

/// Copies of the list share chunks of this many modules.
const CHUNK: usize = 16;
/// The cache of signers is emptied at this size, about 1 MB.
const SIGNERS_MAX: usize = 14_000;

#[derive(Clone, Default)]
pub struct Mounts {
    /// All but the last are full.
    chunks: Vec<Arc<Chunk>>,
    paths: Arc<[Box<str>]>,
    longest_path: usize,
    summary: Arc<Summary>,
}

/// What changes only with a deployment. Each part is built when it is first needed.
#[derive(Default)]
struct Summary {
    /// The position of each host name's module.
    hosts: OnceLock<HashMap<String, usize>>,
    request_headers: OnceLock<Arc<[String]>>,
    signers: Mutex<HashMap<[u8; 32], Option<usize>>>,
}

#[derive(Clone)]
struct Chunk {
    slots: Vec<Slot>,
    /// The earliest scheduled request of these modules.
    next_due: OnceLock<Option<ScheduleKey>>,
}

impl Chunk {
    fn next_due(&self) -> Option<ScheduleKey> {
        *self.next_due.get_or_init(|| self.slots.iter().filter_map(Slot::next_due).min())
    }
}

#[derive(Clone)]
struct Slot {
    mount: Arc<Mount>,
    /// The module's earliest scheduled request.
    next_due: OnceLock<Option<ScheduleKey>>,
}

impl Slot {
    fn next_due(&self) -> Option<ScheduleKey> {
        *self.next_due.get_or_init(|| schedule::next(&self.mount.map))
    }
}

impl Mounts {
    pub fn len(&self) -> usize {
        self.paths.len()
    }

    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Mount>> + Clone {
        self.chunks.iter().flat_map(|chunk| &chunk.slots).map(|slot| &slot.mount)
    }

    /// The module, if there is exactly one.
    pub fn only(&self) -> Option<&Arc<Mount>> {
        (self.len() == 1).then(|| &self[0])
    }

    /// The position of the module with exactly this path, or else its insertion point.
    pub(crate) fn find(&self, path: &str) -> Result<usize, usize> {
        self.paths.binary_search_by(|candidate| (**candidate).cmp(path))
    }

    /// Returns the position of the module that serves a path, and the path relative to that module.
    pub(crate) fn serving<'p>(&self, path: &'p str) -> Option<(usize, &'p str)> {
        if let Some(only) = self.only() {
            return Some((0, only.below(path)?));
        }
        // Find the longest prefix that is a module's path. None is longer than `PATH_BYTES_MAX`.
        let longest = path.floor_char_boundary(PATH_BYTES_MAX + 1);
        let cut = |prefix: &&'p str| prefix.rfind('/').filter(|end| *end > 0).map(|end| &prefix[..end]);
        let mut prefixes =
            std::iter::successors(Some(&path[..longest]), cut).filter(|prefix| prefix.len() <= self.longest_path);
        let at = prefixes.find_map(|prefix| self.find(prefix).ok()).or_else(|| self.find(ROOT).ok())?;
        Some((at, self[at].below(path)?))
    }

    /// The first module with this host name, ignoring case.
    pub(crate) fn at_host(&self, host: &str) -> Option<&Mount> {
        let hosts = self.summary.hosts.get_or_init(|| {
            let mut hosts = HashMap::new();
            for (at, mount) in self.iter().enumerate() {
                mount.reach.names().for_each(|name| _ = hosts.entry(name.to_ascii_lowercase()).or_insert(at));
            }
            hosts
        });
        let at = hosts.get(host).or_else(|| hosts.get(&host.to_ascii_lowercase()))?;
        Some(&self[*at])
    }

    /// The request headers that any module needs.
    pub(crate) fn request_headers(&self) -> Arc<[String]> {
        let all = || self.iter().flat_map(|mount| mount.module.compiled.description().request_headers.iter());
        self.summary.request_headers.get_or_init(|| BTreeSet::from_iter(all()).into_iter().cloned().collect()).clone()
    }

    /// The position of the module that has made a signature, which is identified by a hash. `search` finds it out, and its
    /// result is kept until a module's key may have changed.
    pub(crate) fn signer(&self, hash: [u8; 32], search: impl FnOnce() -> Option<usize>) -> Option<usize> {
        let signers = || self.summary.signers.lock();
        if let Some(known) = signers().get(&hash) {
            return *known;
        }
        let (signer, mut signers) = (search(), signers());
        if signers.len() == SIGNERS_MAX {
            signers.clear();
        }
        signers.insert(hash, signer);
        signer
    }

    /// The earliest scheduled request of the modules that meet a condition.
    pub(crate) fn next_due(&self, counts: impl Fn(&Mount) -> bool) -> Option<ScheduleKey> {
        let mut earliest = None;
        for chunk in &self.chunks {
            if chunk.next_due().is_some_and(|due| earliest.is_none_or(|earliest| due < earliest)) {
                let slots = chunk.slots.iter().filter(|slot| counts(&slot.mount));
                earliest = slots.filter_map(Slot::next_due).chain(earliest).min();
            }
        }
        earliest
    }

    /// The positions of the modules that have a scheduled request that is due.
    pub(crate) fn due(&self, now_ms: u64) -> impl Iterator<Item = usize> {
        let is_due = move |next: Option<ScheduleKey>| next.is_some_and(|next| next.time_ms <= now_ms);
        let chunks = self.chunks.iter().enumerate().filter(move |(_, chunk)| is_due(chunk.next_due()));
        let slots = chunks.flat_map(|(number, chunk)| (number * CHUNK..).zip(&chunk.slots));
        slots.filter(move |(_, slot)| is_due(slot.next_due())).map(|(at, _)| at)
    }

    /// Replaces a module's state with a later one. Cheaper than assigning to it.
    pub(crate) fn set(&mut self, at: usize, mount: Arc<Mount>) {
        let old = &self[at];
        if !(Arc::ptr_eq(&old.reach, &mount.reach)
            && Arc::ptr_eq(&old.module, &mount.module)
            && old.key_epoch == mount.key_epoch)
        {
            self.summary = Arc::default();
        }
        *self.mount_mut(at) = mount;
    }

    pub(crate) fn insert(&mut self, at: usize, mount: Arc<Mount>) {
        *self = self.iter().take(at).chain([&mount]).chain(self.iter().skip(at)).cloned().collect();
    }

    pub(crate) fn remove(&mut self, at: usize) -> Arc<Mount> {
        let removed = self[at].clone();
        *self = self.iter().take(at).chain(self.iter().skip(at + 1)).cloned().collect();
        removed
    }

    fn mount_mut(&mut self, at: usize) -> &mut Arc<Mount> {
        let chunk = Arc::make_mut(&mut self.chunks[at / CHUNK]);
        let slot = &mut chunk.slots[at % CHUNK];
        chunk.next_due.take();
        slot.next_due.take();
        &mut slot.mount
    }
}

impl Index<usize> for Mounts {
    type Output = Arc<Mount>;

    fn index(&self, at: usize) -> &Arc<Mount> {
        &self.chunks[at / CHUNK].slots[at % CHUNK].mount
    }
}

/// The module must keep its path.
impl IndexMut<usize> for Mounts {
    fn index_mut(&mut self, at: usize) -> &mut Arc<Mount> {
        self.summary = Arc::default();
        self.mount_mut(at)
    }
}

/// The modules must be sorted by path.
impl FromIterator<Arc<Mount>> for Mounts {
    fn from_iter<I: IntoIterator<Item = Arc<Mount>>>(mounts: I) -> Self {
        let slots: Vec<Slot> = mounts.into_iter().map(|mount| Slot { mount, next_due: OnceLock::new() }).collect();
        Mounts {
            chunks: slots
                .chunks(CHUNK)
                .map(|slots| Arc::new(Chunk { slots: slots.to_vec(), next_due: OnceLock::new() }))
                .collect(),
            paths: slots.iter().map(|slot| slot.mount.path().into()).collect(),
            longest_path: slots.iter().map(|slot| slot.mount.path().len()).max().unwrap_or(0),
            summary: Arc::default(),
        }
    }
}

impl<const N: usize> From<[Mount; N]> for Mounts {
    fn from(mounts: [Mount; N]) -> Self {
        mounts.into_iter().map(Arc::new).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raftlet_contract::{Method, Request};
    use raftlet_program::schedule::ScheduledRequest;

    use super::*;
    use crate::Exposure;
    use crate::map::Map;
    use crate::store::overlay::Overlay;
    use crate::testing::mount;

    fn module(number: u8, host: u8, due_ms: u64) -> Arc<Mount> {
        let mut store = Overlay::new(Map::new());
        if due_ms > 0 {
            let (query, headers, body) = Default::default();
            let request = Request { method: Method::Post, path: "/".into(), query, headers, body };
            schedule::put(&mut store, due_ms, &ScheduledRequest::new("job".into(), request));
        }
        let reach = Arc::new(Exposure::of(&[&format!("h{host}")], false));
        Arc::new(Mount { reach, key_epoch: due_ms, ..mount(&format!("/{number}"), store.finish().0) })
    }

    /// Also fills the caches, which the next change must reset.
    fn check(list: &Mounts, model: &[Arc<Mount>]) {
        assert!(list.iter().map(Arc::as_ptr).eq(model.iter().map(Arc::as_ptr)));
        for (at, mount) in model.iter().enumerate() {
            assert_eq!(list.serving(&format!("{}/x", mount.path())), Some((at, "/x")));
        }
        for now_ms in 0..4 {
            assert!(list.due(now_ms).eq((0..model.len()).filter(|at| model[*at].is_due(now_ms))));
            let counts = |mount: &Mount| !mount.is_due(now_ms);
            let expected = model.iter().filter(|mount| counts(mount)).filter_map(|mount| schedule::next(&mount.map));
            assert_eq!(list.next_due(counts), expected.min());
            let search = || model.iter().position(|mount| mount.key_epoch == now_ms);
            assert_eq!(list.signer([now_ms as u8; 32], search), search());
            assert_eq!(list.signer([now_ms as u8; 32], || panic!("the result is known")), search());
        }
        for host in (0..60).map(|host| format!("h{host}")) {
            let first = model.iter().find(|mount| mount.reach.names().any(|name| *name == host));
            assert_eq!(list.at_host(&host.to_uppercase()).map(Mount::path), first.map(|mount| mount.path()));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn mounts_and_earlier_clones_match_model(
            steps in prop::collection::vec((0..60u8, 0..60u8, 0..4u64, 0..4u8), 150),
        ) {
            let (mut list, mut model) = (Mounts::default(), Vec::<Arc<Mount>>::new());
            for (number, host, due_ms, action) in steps {
                let (before, new) = ((list.clone(), model.clone()), module(number, host, due_ms));
                match (list.find(new.path()), action) {
                    (Err(at), _) => {
                        model.insert(at, new.clone());
                        list.insert(at, new);
                    }
                    (Ok(at), 0) => assert!(Arc::ptr_eq(&list.remove(at), &model.remove(at))),
                    (Ok(at), 1) => (list[at], model[at]) = (new.clone(), new),
                    (Ok(at), _) => {
                        // A restore keeps the code and the host names.
                        let (reach, module) = (model[at].reach.clone(), model[at].module.clone());
                        let new = if action == 2 { Arc::new(Mount { reach, module, ..Mount::clone(&new) }) } else { new };
                        model[at] = new.clone();
                        list.set(at, new);
                    }
                }
                check(&before.0, &before.1);
                check(&list, &model);
            }
        }
    }
}
