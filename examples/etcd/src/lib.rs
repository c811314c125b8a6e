//! The etcd v3 API as a module, so that etcd clients work with Raftlet unchanged. The crate is also a library:
//! implement [`Rules`] and export it to add validation hooks and custom operations, as `examples/etcd-rules` does.
//!
//! `service.rs` dispatches methods to their handlers, and `history.rs` describes the storage layout.

mod alarm;
mod aliases;
mod auth;
mod bolt;
mod call;
mod cluster;
mod compaction;
mod errors;
mod events;
mod gateway;
mod hash;
mod health;
mod historical_range;
mod history;
mod holds;
mod import;
mod keys;
mod lease;
mod lifecycle;
mod lock;
mod metrics;
mod proto;
mod range_stream;
mod retention;
mod rules;
mod service;
mod settings;
mod snapshot;
#[cfg(test)]
mod tests;
mod txn;
mod wait_queue;
mod watch;
mod watch_stream;
mod write;

use std::marker::PhantomData;
use std::sync::LazyLock;

use history::Meta;
use raftlet_machine::guest::{Context, Done, Machine, Restore, Route, Schedule, SettingsReport, Store, StoreView};
use raftlet_machine::{
    ArchivedRequest, CLUSTER, FOLLOW, FOLLOW_PARTS, Method, OPERATOR, Reply, Request, WITHOUT_LEADER,
};

#[doc(hidden)]
pub use raftlet_machine;
pub use rules::{Change, Rules};
pub use write::Kv;

/// The etcd module, extended with the rules `R`.
pub struct Etcd<R>(PhantomData<R>);

/// Exports the etcd module with the given [`Rules`] as this crate's module.
#[macro_export]
macro_rules! export {
    ($rules:ident) => {
        type Exported = $crate::Etcd<$rules>;
        $crate::raftlet_machine::export!(Exported);
    };
}

/// The standard module, without custom rules.
pub struct Plain;

impl Rules for Plain {
    const NAME: &'static str = "etcd";
}

#[cfg(feature = "module")]
export!(Plain);

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let paths =
        proto::METHODS.iter().flat_map(|method| [method.path].into_iter().chain(method.gateway.iter().copied()));
    let gets = ["/version", "/metrics"].iter().chain(health::PATHS).map(|path| Route::new(Method::Get, path, ""));
    paths.map(|path| Route::new(Method::Post, path, "")).chain(gets).collect()
});

/// The paths of the read-only methods.
static QUERIES: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let reads = proto::METHODS.iter().filter(|method| method.reads);
    reads.flat_map(|method| [method.path].into_iter().chain(method.gateway.iter().copied())).collect()
});

/// The paths of the methods whose messages contain passwords, which a pre-replication hook hashes.
static BEFORE_PATHS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let secret = proto::METHODS.iter().filter(|method| [auth::users::ADD, auth::users::CHANGE].contains(&method.path));
    secret.flat_map(|method| [method.path].into_iter().chain(method.gateway.iter().copied())).collect()
});

impl<R: Rules> Machine for Etcd<R> {
    const NAME: &'static str = R::NAME;
    const VERSION: &'static str = R::VERSION;
    const REQUEST_HEADERS: &'static [&'static str] = &[
        auth::TOKEN_HEADERS[0],
        auth::TOKEN_HEADERS[1],
        service::WANTS_LEADER,
        FOLLOW,
        FOLLOW_PARTS,
        CLUSTER,
        WITHOUT_LEADER,
        OPERATOR,
    ];

    fn routes() -> &'static [Route] {
        &ROUTES
    }

    fn queries() -> &'static [&'static str] {
        &QUERIES
    }

    // This and `words` keep their former names, because modules that wrap this one may call them.
    fn steps() -> &'static [&'static str] {
        &BEFORE_PATHS
    }

    /// Limits that allow deleting 100,000 keys at once, and a page of 10,000 pods of 8 kB.
    fn limits() -> &'static [(&'static str, u64)] {
        &[("fuel_per_command", 1_000_000_000), ("reply_bytes_max", 128 << 20)]
    }

    fn words() -> &'static [(&'static str, &'static str)] {
        static ALL: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| [&aliases::ERRORS[..], &aliases::METRICS].concat());
        &ALL
    }

    fn apply(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        service::command::<R>(ctx, request, store)
    }

    fn finish(_: &Done<'_>, store: &mut Store) {
        Meta::flush(store);
    }

    fn query(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        service::query(ctx, request, store)
    }

    fn check_settings(ctx: &Context, names: &[&str]) -> SettingsReport {
        // Custom rules may have settings of their own.
        settings::check(ctx, if R::NAME == Plain::NAME { names } else { &[] })
    }

    fn create(ctx: &Context, store: &mut Store) {
        lifecycle::create(ctx, store);
    }

    fn before_restore(store: &StoreView) -> Vec<u8> {
        lifecycle::before_restore(store)
    }

    fn after_restore(ctx: &Context, restore: &Restore, store: &mut Store) {
        lifecycle::after_restore(ctx, restore, store);
    }
}

/// Schedules a request to this module. It replaces a pending request to the same path.
fn schedule_at(ctx: &Context, store: &StoreView, time_ms: u64, path: &str) {
    Schedule::new(ctx, store).at(time_ms, Request::new(Method::Post, path));
}
