//! An operator's heavy request, such as an import. It can be canceled until it is logged.
//!
//! Like a tracing span, the current job is implicit: it covers a future, and the threads that the future passes it to. The threads
//! that apply the log never have one.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use crate::Permit;

thread_local!(static CURRENT: RefCell<Option<Arc<Job>>> = const { RefCell::new(None) });

pub struct Job {
    _turn: Permit,
    check: Box<dyn Fn() -> Result<(), Canceled> + Send + Sync>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Canceled {
    #[error("the client has disconnected")]
    Disconnected,
    #[error("the token has been revoked")]
    Revoked,
    #[error("this node doesn't have enough free memory for the operation; delete data, or add memory (--memory-limit)")]
    OutOfMemory,
}

impl Job {
    /// The turn ends when the job's last thread does.
    pub fn new(turn: Permit, check: impl Fn() -> Result<(), Canceled> + Send + Sync + 'static) -> Arc<Job> {
        Arc::new(Job { _turn: turn, check: Box::new(check) })
    }

    pub async fn run<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|cx| enter(self.clone(), || work.as_mut().poll(cx))).await
    }

    /// Makes work for another thread a part of the current job.
    pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let job = CURRENT.with_borrow(Clone::clone);
        move || match job {
            Some(job) => enter(job, work),
            None => work(),
        }
    }

    pub fn is_running() -> bool {
        CURRENT.with_borrow(Option::is_some)
    }

    /// Fails if there is a current job, and it must stop.
    pub fn check() -> Result<(), Canceled> {
        CURRENT.with_borrow(|job| job.as_ref().map_or(Ok(()), |job| (job.check)()))
    }
}

fn enter<T>(job: Arc<Job>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Arc<Job>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }
    let _outer = Restore(CURRENT.replace(Some(job)));
    work()
}
