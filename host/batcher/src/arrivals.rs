//! Tells whether waiting would enlarge a batch enough to pay for the delay.
//!
//! It does if most commands closely follow another one. That is so at a high rate, when the CPU is short, and when many clients
//! send their next requests after the same commit. It isn't so for independent requests at a moderate rate, however many of them
//! a slow network keeps in flight.

use std::time::Duration;

use raftlet_platform::limit;
use tokio::time::Instant;

/// A command that arrives within this time after another one is part of a burst.
const GAP_MAX: Duration = Duration::from_micros(200);
/// Independent arrivals reach this share at about 4,000 per second, and three clients that are in step exceed it.
const SHARE_MIN: f32 = 0.55;
/// The length of the moving average, in commands.
const BURST_MEMORY: u32 = 32;

pub struct Arrivals {
    last: Option<Instant>,
    /// The share of recent commands that were not part of a burst.
    alone: f32,
}

impl Default for Arrivals {
    /// Undecided: the second command tips the balance.
    fn default() -> Self {
        Arrivals { last: None, alone: 1.0 - SHARE_MIN - 1.0 / BURST_MEMORY as f32 }
    }
}

impl Arrivals {
    /// Records commands that have arrived together.
    pub fn record(&mut self, at: Instant, commands: u32) {
        let weight = 1.0 / limit!(BURST_MEMORY, 2) as f32;
        let is_alone = self.last.replace(at).is_none_or(|last| at > last + GAP_MAX);
        self.alone += weight * (f32::from(is_alone) - self.alone);
        self.alone *= (1.0 - weight).powi(commands.clamp(1, BURST_MEMORY) as i32 - 1);
    }

    pub fn are_bursty(&self) -> bool {
        1.0 - self.alone > SHARE_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 arrivals count as bursty, after a warm-up.
    fn bursty(arrivals: &mut Arrivals, mut gap_seconds: impl FnMut(u32) -> f64) -> usize {
        let mut now = arrivals.last.unwrap_or_else(Instant::now);
        let arrive = |number| {
            now += Duration::from_secs_f64(gap_seconds(number));
            arrivals.record(now, 1);
            arrivals.are_bursty() && number >= 100
        };
        (0..1_100).map(arrive).filter(|is_bursty| *is_bursty).count()
    }

    #[test]
    fn only_high_rates_and_clients_in_step_are_bursty() {
        let (mut arrivals, mut random) = (Arrivals::default(), fastrand::Rng::with_seed(1));
        for (rate, expected) in [(10.0, 0), (20_000.0, 1_000), (1_000.0, 0)] {
            assert_eq!(bursty(&mut arrivals, |_| -random.f64().ln() / rate), expected, "{rate} per second");
        }
        for (clients, expected) in [(50, 1_000), (1, 0), (3, 1_000)] {
            let gap = |number| if number % clients == 0 { 0.05 } else { 0.0001 };
            assert_eq!(bursty(&mut arrivals, gap), expected, "{clients} clients");
        }
    }
}
