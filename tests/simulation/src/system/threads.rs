//! A simulated thread is a coroutine with its own stack, which a task on its node's runtime resumes. It starts and wakes up after
//! a random delay.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

use super::node;
use crate::plan::{PLAN, one_in, sleep_ms};

const STACK_BYTES: usize = 1 << 20;

struct Thread {
    yielder: *const Yielder<Waker, ()>,
    waker: Waker,
    /// It holds no lock while it runs a module.
    may_wait_in_module: bool,
}

thread_local! {
    static RUNNING: Cell<Option<Thread>> = const { Cell::new(None) };
    static FREE_STACKS: RefCell<Vec<DefaultStack>> = RefCell::default();
}

/// Lets a runtime take a future that isn't `Send`.
pub struct Local(pub Pin<Box<dyn Future<Output = ()>>>);

// SAFETY: all runtimes of a simulation run on one thread.
unsafe impl Send for Local {}

impl Future for Local {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(context)
    }
}

pub fn spawn(name: &str, main: Box<dyn FnOnce() + Send>) {
    let Some(node) = node::current().filter(|node| node.is_alive()) else { return std::mem::forget(main) };
    let may_wait_in_module = ["apply", "module", "query"].iter().any(|prefix| name.starts_with(prefix));
    let stack = FREE_STACKS.with_borrow_mut(Vec::pop).unwrap_or_else(|| DefaultStack::new(STACK_BYTES).unwrap());
    // A crash drops the task, and must not unwind the thread.
    let mut coroutine = ManuallyDrop::new(Coroutine::with_stack(stack, move |yielder: &Yielder<Waker, ()>, waker| {
        RUNNING.set(Some(Thread { yielder, waker, may_wait_in_module }));
        // Most short-lived threads use the disk.
        delay(PLAN.thread_ms + node.slow_disk_ms.get());
        main();
        RUNNING.set(None);
    }));
    tokio::spawn(Local(Box::pin(async move {
        let resume = |context: &mut Context<'_>| match coroutine.resume(context.waker().clone()) {
            CoroutineResult::Yield(()) => Poll::Pending,
            CoroutineResult::Return(()) => Poll::Ready(()),
        };
        poll_fn(resume).await;
        FREE_STACKS.with_borrow_mut(|stacks| stacks.push(ManuallyDrop::into_inner(coroutine).into_stack()));
    })));
}

pub fn block_on(future: Pin<&mut dyn Future<Output = ()>>) {
    suspend(future);
    if one_in(8) {
        delay(PLAN.thread_ms);
    }
}

fn suspend(mut future: Pin<&mut dyn Future<Output = ()>>) {
    let mut thread = RUNNING.take().expect("only threads block, never tasks");
    while future.as_mut().poll(&mut Context::from_waker(&thread.waker)).is_pending() {
        // SAFETY: this code runs inside the yielder's coroutine.
        thread.waker = unsafe { &*thread.yielder }.suspend(());
    }
    RUNNING.set(Some(thread));
}

/// Blocks the running thread for a random time.
pub fn delay(ms_max: u64) {
    if let ms @ 1.. = fastrand::u64(..=ms_max) {
        suspend(pin!(sleep_ms(ms)));
    }
}

/// The time that a module takes.
pub fn compute() {
    let thread = RUNNING.take();
    let may_wait = thread.as_ref().is_some_and(|thread| thread.may_wait_in_module);
    RUNNING.set(thread);
    if may_wait && one_in(3) {
        delay(PLAN.thread_ms + node::running().slow_module_ms.get());
    }
}
