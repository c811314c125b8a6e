//! The effects of a request that security depends on. They bypass the response, because handlers and middleware can replace
//! that, and the router enforces them after all application code has run. Requests run one at a time.

use std::cell::{Cell, RefCell};

use super::Problem;
use crate::guest::validity::invalid_response;
use crate::guest::{Context, Store};
use crate::{Header, Reply};

type Write = Box<dyn Fn(&mut Store) -> Result<(), Problem>>;

thread_local! {
    static WRITES: RefCell<Vec<Write>> = const { RefCell::new(Vec::new()) };
    static HAS_CREDENTIAL: Cell<bool> = const { Cell::new(false) };
}

/// Forgets what an earlier request has left, for example by panicking in a test.
pub(super) fn begin() {
    WRITES.take();
    HAS_CREDENTIAL.set(false);
}

/// Makes a write that no rollback undoes. It must be idempotent, because [`finish`] repeats it.
pub(super) fn keep(
    store: &mut Store,
    write: impl Fn(&mut Store) -> Result<(), Problem> + 'static,
) -> Result<(), Problem> {
    write(store)?;
    WRITES.with_borrow_mut(|writes| writes.push(Box::new(write)));
    Ok(())
}

/// Repeats the writes of [`keep`], after the request has been committed or rolled back.
pub(super) fn finish(ctx: &Context, reply: &mut Reply, store: &mut Store) {
    let writes = WRITES.take();
    let repeat = |store: &mut Store| writes.iter().for_each(|write| write(store).expect("it has succeeded before"));
    repeat(store);
    if !writes.is_empty()
        && let Some((status, problem)) = rejection_by_host(ctx, reply)
    {
        store.rollback();
        repeat(store);
        let (content_type, body) = (Problem::CONTENT_TYPE.into(), problem.document().into());
        *reply = Reply { status, content_type, headers: Vec::new(), body };
    }
}

/// The error to send instead of the response, if the host would fail the request and so discard all of its writes.
fn rejection_by_host(ctx: &Context, reply: &Reply) -> Option<(u16, Problem)> {
    if ctx.store_usage().is_some_and(|usage| usage.bytes > usage.bytes_max) {
        return Some((507, logins_disabled()));
    }
    invalid_response(reply).map(|reason| (500, Problem::new(500, reason)))
}

pub(super) fn logins_disabled() -> Problem {
    Problem::new(507, "logins are disabled because the store is full")
}

/// Notes that the response may contain a credential in any form.
pub(super) fn forbid_caching() {
    HAS_CREDENTIAL.set(true);
}

/// Sets `Cache-Control: no-store` after [`forbid_caching`]. The host also encrypts the record of such a response.
pub(super) fn set_headers(headers: &mut Vec<Header>) {
    if HAS_CREDENTIAL.get() {
        headers.retain(|header| header.name != "cache-control");
        headers.push(Header { name: "cache-control".into(), value: b"no-store".into() });
    }
}
