//! Saves polls in tasks that wake often.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// A future that is polled only if its own waker was called, not whenever another part of its task has something to do.
pub struct WhenWoken<F> {
    future: F,
    signal: Arc<Signal>,
    waker: Waker,
}

struct Signal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, SeqCst);
        self.task.wake();
    }
}

pub fn when_woken<F: Future + Unpin>(future: F) -> WhenWoken<F> {
    let signal = Arc::new(Signal { is_woken: true.into(), task: AtomicWaker::new() });
    WhenWoken { future, waker: signal.clone().into(), signal }
}

impl<F: Future + Unpin> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let WhenWoken { future, signal, waker } = self.get_mut();
        signal.task.register(context.waker());
        if signal.is_woken.swap(false, SeqCst) {
            Pin::new(future).poll(&mut Context::from_waker(waker))
        } else {
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_future_is_polled_once_for_each_wake_up() {
        let wakers = RefCell::new(Vec::new());
        let mut future = when_woken(std::future::poll_fn(|context| {
            wakers.borrow_mut().push(context.waker().clone());
            Poll::<()>::Pending
        }));
        for polls in 1..4 {
            (0..3).for_each(|_| _ = (&mut future).now_or_never());
            assert_eq!(wakers.borrow().len(), polls);
            wakers.borrow()[0].wake_by_ref();
        }
    }
}
