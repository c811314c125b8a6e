//! The standard library's channel, on which a simulated thread can wait too.

use std::sync::mpsc;
pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::simulator;
use crate::thread::suspend;

/// The second channel wakes a simulated receiver.
pub struct Sender<T>(mpsc::Sender<T>, Option<watch::Sender<()>>);
pub struct Receiver<T>(mpsc::Receiver<T>, Option<watch::Receiver<()>>);

pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let ((sender, receiver), (wake, woken)) = (mpsc::channel(), simulator().map(|_| watch::channel(())).unzip());
    (Sender(sender, wake), Receiver(receiver, woken))
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(self.0.clone(), self.1.clone())
    }
}

impl<T> Sender<T> {
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.0.send(value).inspect(|()| self.1.iter().for_each(|wake| wake.send_replace(())))
    }
}

impl<T> Receiver<T> {
    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.0.try_recv()
    }

    pub fn recv(&self) -> Result<T, RecvError> {
        simulator().map_or_else(|| self.0.recv(), |simulator| suspend(simulator, self.next()))
    }

    pub fn recv_timeout(&self, limit: Duration) -> Result<T, RecvTimeoutError> {
        let Some(simulator) = simulator() else { return self.0.recv_timeout(limit) };
        Ok(suspend(simulator, timeout(limit, self.next())).map_err(|_| RecvTimeoutError::Timeout)??)
    }

    async fn next(&self) -> Result<T, RecvError> {
        let mut woken = self.1.clone().expect("the channel is simulated");
        loop {
            match self.0.try_recv() {
                Err(TryRecvError::Empty) => _ = woken.changed().await,
                received => return received.map_err(|_| RecvError),
            }
        }
    }
}
