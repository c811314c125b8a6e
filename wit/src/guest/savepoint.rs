//! Savepoints (nested transactions). The host can only roll back a whole command, so this file keeps an undo log while
//! a savepoint is open. Scheduled requests are buffered until it ends, because the host doesn't return the request that
//! one replaces.

use std::cell::RefCell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::{KeyRange, Store, StoreView};
use crate::Request;

/// The number of open savepoints (in tests, on all threads). Checking it is a write's only overhead outside a
/// savepoint.
static RUNNING: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The open savepoints, outermost first.
    static SAVEPOINTS: RefCell<Vec<Savepoint>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
struct Savepoint {
    /// The undo log: each written key with its previous value.
    before: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    scheduled: Vec<(String, u64, Request)>,
    /// Whether SQLite has a savepoint for this one.
    #[cfg(feature = "sql")]
    has_sql: bool,
}

impl Store {
    /// Runs `body` as a nested transaction. If it returns an error, its writes, SQL statements and scheduled requests are
    /// rolled back, and the command's earlier writes stay. Savepoints can be nested.
    ///
    /// ```
    /// # use raftlet_machine::guest::Store;
    /// # fn take(store: &mut Store) -> Result<(), String> { Err("sold out".into()) }
    /// # fn command(store: &mut Store) {
    /// store.set(b"ordered", b"yes");
    /// if let Err(why) = store.savepoint(|store| take(store)) {
    ///     store.set(b"failure", why.as_bytes());
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error that `body` returns.
    ///
    /// # Panics
    /// If `body` cancels a scheduled request, because that can't be rolled back.
    pub fn savepoint<T, E>(&mut self, body: impl FnOnce(&mut Store) -> Result<T, E>) -> Result<T, E> {
        let running = Running::begin();
        let result = body(self);
        let done = running.end();
        #[cfg(feature = "sql")]
        if done.has_sql {
            crate::sql::end_savepoint(self, result.is_ok());
        }
        match result {
            Ok(_) => done.release(self),
            Err(_) => done.undo(self),
        }
        result
    }

    /// The former name of [`Store::savepoint`].
    ///
    /// # Errors
    /// The error that `body` returns.
    pub fn attempt<T, E>(&mut self, body: impl FnOnce(&mut Store) -> Result<T, E>) -> Result<T, E> {
        self.savepoint(body)
    }
}

/// Closes the savepoint when dropped, so that a panic in a test doesn't leave it open.
struct Running;

impl Running {
    fn begin() -> Running {
        SAVEPOINTS.with_borrow_mut(|savepoints| savepoints.push(Savepoint::default()));
        RUNNING.fetch_add(1, Relaxed);
        Running
    }

    fn end(self) -> Savepoint {
        SAVEPOINTS
            .with_borrow_mut(|savepoints| savepoints.last_mut().map(std::mem::take))
            .expect("`begin` opened a savepoint")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        SAVEPOINTS.with_borrow_mut(|savepoints| drop(savepoints.pop()));
        RUNNING.fetch_sub(1, Relaxed);
    }
}

impl Savepoint {
    /// Merges the savepoint into the enclosing one, or into the command.
    fn release(self, store: &mut Store) {
        for (name, time_ms, request) in self.scheduled {
            store.schedule(name, time_ms, request);
        }
        if is_open() {
            with_innermost(|outer| outer.before.extend(self.before));
        }
    }

    fn undo(self, store: &mut Store) {
        self.before.iter().rev().for_each(|(key, old)| store.restore(key, old.as_deref()));
    }
}

fn with_innermost(change: impl FnOnce(&mut Savepoint)) {
    SAVEPOINTS.with_borrow_mut(|savepoints| change(savepoints.last_mut().expect("a savepoint is open")));
}

#[inline(always)]
pub(crate) fn is_open() -> bool {
    RUNNING.load(Relaxed) > 0 && SAVEPOINTS.with_borrow(|savepoints| !savepoints.is_empty())
}

pub(super) fn record_undo(store: &StoreView, key: &[u8]) {
    with_innermost(|savepoint| savepoint.before.push((key.to_vec(), store.get(key))));
}

pub(super) fn record_undo_range(store: &StoreView, range: &KeyRange) {
    let entries = store.scan(range, u32::MAX, u32::MAX).into_iter();
    with_innermost(|savepoint| savepoint.before.extend(entries.map(|entry| (entry.key, Some(entry.value)))));
}

pub(super) fn schedule(name: String, time_ms: u64, request: Request) {
    with_innermost(|savepoint| savepoint.scheduled.push((name, time_ms, request)));
}

/// Returns for how many open savepoints SQLite has none yet. The caller creates them.
#[cfg(feature = "sql")]
pub(crate) fn mark_for_sql() -> usize {
    let is_new = |savepoint: &mut Savepoint| usize::from(!std::mem::replace(&mut savepoint.has_sql, true));
    SAVEPOINTS.with_borrow_mut(|savepoints| savepoints.iter_mut().map(is_new).sum())
}

/// Runs `work` as if no savepoint were open.
#[cfg(all(not(target_arch = "wasm32"), feature = "axum"))]
pub(super) fn suspended(work: impl FnOnce()) {
    let open = SAVEPOINTS.take();
    work();
    SAVEPOINTS.set(open);
}

/// Clears all undo logs after the whole command was rolled back.
pub(super) fn clear_undo_logs() {
    SAVEPOINTS
        .with_borrow_mut(|savepoints| savepoints.iter_mut().for_each(|savepoint| *savepoint = Savepoint::default()));
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::Method;

    fn all(store: &Store) -> String {
        let entries = store.scan(&KeyRange::all(), 100, 1000).into_iter();
        let texts = entries.map(|entry| String::from_utf8([entry.key, entry.value].concat()).unwrap());
        texts.collect::<Vec<_>>().join(" ")
    }

    fn schedule(store: &mut Store, path: &str, time_ms: u64) {
        store.schedule(path.into(), time_ms, Request::new(Method::Post, path));
    }

    #[test]
    fn an_error_rolls_back_only_the_savepoint() {
        let mut store = Store::new();
        for key in ["a", "b", "c", "d"] {
            store.set(key.as_bytes(), b"1");
        }
        let failed = store.savepoint(|store| {
            store.set(b"a", b"2");
            store.set(b"a", b"3");
            store.delete(b"b");
            store.delete_range(&KeyRange::prefix(b"c"));
            store.set(b"c", b"4");
            store.share().set(b"e", b"5");
            assert_eq!(all(store), "a3 c4 d1 e5");
            Err::<(), _>("no")
        });
        assert_eq!((failed, &*all(&store)), (Err("no"), "a1 b1 c1 d1"));
        assert_eq!(store.savepoint(|store| Ok::<_, ()>(store.set(b"a", b"6"))), Ok(true));
        assert_eq!(all(&store), "a6 b1 c1 d1");
        store.rollback();
        assert_eq!(all(&store), "");
    }

    #[test]
    fn savepoints_can_be_nested() {
        let run = |inner: Result<(), ()>, outer: Result<(), ()>| {
            let mut store = Store::new();
            store.set(b"a", b"1");
            let _ = store.savepoint(|store| {
                store.set(b"b", b"1");
                let _ = store.savepoint(|store| {
                    store.set(b"a", b"2");
                    store.set(b"b", b"2");
                    inner
                });
                store.set(b"c", b"1");
                outer
            });
            all(&store)
        };
        let (good, bad) = (Ok(()), Err(()));
        assert_eq!([run(good, good), run(bad, good)], ["a2 b2 c1", "a1 b1 c1"]);
        assert_eq!([run(good, bad), run(bad, bad)], ["a1", "a1"]);
    }

    #[test]
    fn a_rollback_leaves_nothing_to_undo() {
        let mut store = Store::new();
        store.set(b"a", b"1");
        let _ = store.savepoint(|store| {
            store.set(b"a", b"2");
            store.savepoint(|store| {
                store.set(b"a", b"3");
                store.rollback();
                Err::<(), _>(())
            })
        });
        assert_eq!(all(&store), "");
    }

    #[test]
    fn requests_are_scheduled_only_on_success() {
        let mut store = Store::new();
        schedule(&mut store, "/a", 1);
        let _ = store.savepoint(|store| {
            schedule(store, "/a", 2);
            schedule(store, "/b", 2);
            Err::<(), _>(())
        });
        let _ = store.savepoint(|store| {
            let _ = store.savepoint(|store| {
                schedule(store, "/c", 3);
                Ok::<_, ()>(())
            });
            assert!(store.due(3).is_some_and(|(_, name, _)| name == "/a"));
            Ok::<_, ()>(())
        });
        assert!(store.due(9).is_some_and(|(time_ms, name, _)| (time_ms, &*name) == (3, "/c")));
        assert!(store.due(9).is_none());
    }

    #[test]
    fn a_panic_closes_the_savepoint() {
        let mut store = Store::new();
        schedule(&mut store, "/a", 1);
        let cancel = |store: &mut Store| store.savepoint(|store| Ok::<_, ()>(store.cancel_scheduled("/a")));
        assert!(catch_unwind(AssertUnwindSafe(|| cancel(&mut store))).is_err());
        assert!(!is_open() && store.cancel_scheduled("/a"));
    }
}
