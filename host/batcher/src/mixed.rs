//! Admission control for *mixed* batches, which have commands for several modules. Each combination of modules has its
//! own queue and window, so a burst in many combinations would get many batches of one slow module into the log.
//!
//! A mixed batch therefore also takes a slot in a second window of each of its modules. It keeps the slots only until
//! the modules' lag shows which of them is slow, so that it doesn't hold up mixed batches for the others.

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::window::Window;

#[derive(Default)]
pub struct MixedWindows {
    /// By the module's queue key.
    windows: Mutex<HashMap<u64, Arc<Window>>>,
    freed: watch::Sender<()>,
}

/// A mixed batch's slots. Dropping this means that the batch was applied.
pub struct Slots {
    windows: Vec<Arc<Window>>,
    freed: watch::Sender<()>,
    /// None if the batch wasn't applied while it had the slots.
    since: Option<Instant>,
}

impl MixedWindows {
    /// Takes a slot for each of these modules, or none.
    ///
    /// # Errors
    /// A window is full. The receiver signals when it is worth trying again.
    pub fn try_enter(&self, modules: &BTreeSet<u64>) -> Result<Slots, watch::Receiver<()>> {
        let (mut all, freed) = (self.windows.lock(), self.freed.subscribe());
        let windows: Vec<_> = modules.iter().map(|module| all.entry(*module).or_default().clone()).collect();
        if !windows.iter().all(|window| window.is_open()) {
            return Err(freed);
        }
        windows.iter().for_each(|window| window.enter());
        Ok(Slots { windows, freed: self.freed.clone(), since: Some(Instant::now()) })
    }

    /// Frees the windows of all other modules.
    pub fn retain(&self, modules: &BTreeSet<u64>) {
        self.windows.lock().retain(|module, _| modules.contains(module));
    }
}

impl Slots {
    /// Wraps the batch's [`Propose::Lost`](super::Propose::Lost), and keeps the slots for at most `duration`.
    pub async fn hold<T>(mut self, duration: Duration, lost: impl Future<Output = T>) -> T {
        let mut lost = pin!(lost);
        let resolved = timeout(duration, &mut lost).await;
        self.since = None;
        drop(self);
        match resolved {
            Ok(resolution) => resolution,
            Err(_) => lost.await,
        }
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        self.windows.iter().for_each(|window| window.leave(self.since.map(|since| since.elapsed())));
        self.freed.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_batch_holds_up_batches_that_share_a_module_only_briefly() {
        let (windows, duration) = (MixedWindows::default(), Duration::from_millis(200));
        let started = Instant::now();
        tokio::spawn(windows.try_enter(&[1, 2].into()).ok().unwrap().hold(duration, std::future::pending::<()>()));
        let mut freed = windows.try_enter(&[2, 3].into()).err().unwrap();
        let _other = windows.try_enter(&[3, 4].into()).ok().unwrap();
        freed.changed().await.unwrap();
        assert_eq!(started.elapsed(), duration);
        let only = windows.try_enter(&[1, 2].into()).ok().unwrap();
        assert!(windows.try_enter(&[1, 5].into()).is_err(), "a slow batch doesn't widen the window");
        drop(only);
        let both = [5, 6].map(|other| windows.try_enter(&[1, other].into()));
        assert!(both.iter().all(Result::is_ok), "a fast one does");
    }
}
