//! Shutdown signals: SIGINT (Ctrl-C), SIGTERM, and SIGHUP when the terminal closes.

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Creating this replaces the default action of these signals, which is to terminate the process.
pub struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    /// Under systemd, SIGHUP means "reload" and is ignored, because nodes reload their files automatically.
    is_service: bool,
}

impl ShutdownSignals {
    pub fn new() -> anyhow::Result<ShutdownSignals> {
        let listen = |kind| signal(kind).context("can't listen for signals");
        Ok(ShutdownSignals {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
            is_service: std::env::var_os("NOTIFY_SOCKET").is_some(),
        })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "Ctrl-C",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hangup.recv(), if !self.is_service => "SIGHUP",
        }
    }

    /// Waits for the next signal.
    pub async fn another(&mut self) {
        self.next().await;
    }
}
