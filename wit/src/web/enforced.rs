//! The effects of a request that security depends on. They bypass the response, because handlers and middleware can replace
//! that, and the router enforces them after all application code has run. Requests run one at a time.

use std::cell::{Cell, RefCell};

use super::Problem;
use crate::Header;
use crate::guest::Store;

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
pub(super) fn finish(store: &mut Store) {
    for write in WRITES.take() {
        write(store).expect("it has succeeded before");
    }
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
