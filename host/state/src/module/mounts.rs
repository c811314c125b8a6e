//! The list of all modules, sorted by path. Every batch publishes a new copy of it and every request searches it, so
//! neither touches every module.

use std::collections::{BTreeSet, HashMap};
use std::ops::{Index, IndexMut};
use std::sync::{Arc, OnceLock};

use raftlet_program::schedule::{self, Place};

use super::Mount;
use super::activation::{PATH_BYTES_MAX, ROOT};

/// Copies of the list share chunks of this many modules.
const CHUNK: usize = 16;

#[derive(Clone, Default)]
pub struct Mounts {
    /// All but the last are full.
    chunks: Vec<Arc<[Slot]>>,
    paths: Arc<[Box<str>]>,
    summary: Arc<Summary>,
}

/// What changes only with a deployment. Each part is built when it is first needed.
#[derive(Default)]
struct Summary {
    /// The position of each host name's module.
    hosts: OnceLock<HashMap<String, usize>>,
    request_headers: OnceLock<Arc<[String]>>,
}

#[derive(Clone)]
struct Slot {
    mount: Arc<Mount>,
    /// The module's earliest scheduled request.
    next_due: OnceLock<Option<Place>>,
}

impl Mounts {
    pub fn len(&self) -> usize {
        self.paths.len()
    }

    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Mount>> + Clone {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).map(|slot| &slot.mount)
    }

    /// The module, if there is exactly one.
    pub fn only(&self) -> Option<&Arc<Mount>> {
        (self.len() == 1).then(|| &self[0])
    }

    /// The position of the module with exactly this path, or else its insertion point.
    pub(crate) fn find(&self, path: &str) -> Result<usize, usize> {
        self.paths.binary_search_by(|own| (**own).cmp(path))
    }

    /// Returns the position of the module that serves a path, and the path relative to that module.
    pub(crate) fn serving<'p>(&self, path: &'p str) -> Option<(usize, &'p str)> {
        if let Some(only) = self.only() {
            return Some((0, only.below(path)?));
        }
        // Find the longest prefix that is a module's path. None is longer than `PATH_BYTES_MAX`.
        let longest = path.floor_char_boundary(PATH_BYTES_MAX + 1);
        let cut = |prefix: &&'p str| prefix.rfind('/').filter(|end| *end > 0).map(|end| &prefix[..end]);
        let mut prefixes = std::iter::successors(Some(&path[..longest]), cut);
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
        let all = || self.iter().flat_map(|mount| mount.module.program.description().request_headers.iter());
        self.summary.request_headers.get_or_init(|| BTreeSet::from_iter(all()).into_iter().cloned().collect()).clone()
    }

    /// The earliest scheduled request of the module at this position.
    pub(crate) fn next_due(&self, at: usize) -> Option<Place> {
        let Slot { mount, next_due } = &self.chunks[at / CHUNK][at % CHUNK];
        *next_due.get_or_init(|| schedule::next(&mount.map))
    }

    /// Replaces a module's state with a later one. Cheaper than assigning to it.
    pub(crate) fn set(&mut self, at: usize, mount: Arc<Mount>) {
        if !(Arc::ptr_eq(&self[at].reach, &mount.reach) && Arc::ptr_eq(&self[at].module, &mount.module)) {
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
        let slot = &mut Arc::make_mut(&mut self.chunks[at / CHUNK])[at % CHUNK];
        slot.next_due.take();
        &mut slot.mount
    }
}

impl Index<usize> for Mounts {
    type Output = Arc<Mount>;

    fn index(&self, at: usize) -> &Arc<Mount> {
        &self.chunks[at / CHUNK][at % CHUNK].mount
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
            chunks: slots.chunks(CHUNK).map(Arc::from).collect(),
            paths: slots.iter().map(|slot| slot.mount.path().into()).collect(),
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
    use raftlet_machine::{Method, Request};
    use raftlet_program::schedule::ScheduledRequest;

    use super::*;
    use crate::Reach;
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
        let reach = Arc::new(Reach::of(&[&format!("h{host}")], false));
        Arc::new(Mount { reach, ..mount(&format!("/{number}"), store.finish().0) })
    }

    /// Also fills the caches, which the next change must reset.
    fn check(list: &Mounts, model: &[Arc<Mount>]) {
        assert!(list.iter().map(Arc::as_ptr).eq(model.iter().map(Arc::as_ptr)));
        for (at, mount) in model.iter().enumerate() {
            assert_eq!(list.serving(&format!("{}/x", mount.path())), Some((at, "/x")));
            assert_eq!(list.next_due(at), schedule::next(&mount.map));
        }
        for host in (0..60).map(|host| format!("h{host}")) {
            let first = model.iter().find(|mount| mount.reach.names().any(|name| *name == host));
            assert_eq!(list.at_host(&host.to_uppercase()).map(Mount::path), first.map(|mount| mount.path()));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        #[test]
        fn the_list_and_its_earlier_copies_match_a_vector(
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
