//! Limits how much each module writes to the node's log, so that it can't fill a disk or displace the lines of others.

use std::collections::HashMap;
use std::fmt::Debug;
use std::io::Write;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Metadata, Subscriber};
use tracing_appender::non_blocking::NonBlocking;
use tracing_subscriber::fmt::FormattedFields;
use tracing_subscriber::layer::{Context, Filter};
use tracing_subscriber::registry::LookupSpan;

use crate::log_fields::EscapedFields;

const PERIOD: Duration = Duration::from_secs(60);
/// A line's time, level and target.
const LINE_BYTES: usize = 64;

pub struct LogBudget {
    bytes_max: usize,
    /// A filter can't log, so it writes its notice directly.
    stderr: NonBlocking,
    /// The start of the period, and each module's bytes in it.
    period: Mutex<(Instant, HashMap<String, usize>)>,
}

impl LogBudget {
    pub fn new(bytes_max: usize, stderr: NonBlocking) -> LogBudget {
        LogBudget { bytes_max, stderr, period: Mutex::new((Instant::now(), HashMap::new())) }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Filter<S> for LogBudget {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn callsite_enabled(&self, _: &'static Metadata<'static>) -> tracing::subscriber::Interest {
        tracing::subscriber::Interest::always()
    }

    fn max_level_hint(&self) -> Option<tracing::level_filters::LevelFilter> {
        Some(tracing::Level::TRACE.into())
    }

    fn event_enabled(&self, event: &Event<'_>, context: &Context<'_, S>) -> bool {
        if event.metadata().target() != "module" {
            return true;
        }
        let span =
            context.event_scope(event).and_then(|mut spans| spans.find(|span| span.metadata().target() == "module"));
        let module = span.and_then(|span| Some(span.extensions().get::<FormattedFields<EscapedFields>>()?.to_string()));
        let module = module.unwrap_or_else(|| "at=\"/\"".into());
        let (start, used) = &mut *self.period.lock();
        if start.elapsed() >= PERIOD {
            (*start, *used) = (Instant::now(), HashMap::new());
        }
        let used = used.entry(module.clone()).or_default();
        if *used > self.bytes_max {
            return false;
        }
        *used += LINE_BYTES + module.len();
        event.record(&mut |_: &Field, value: &dyn Debug| *used += format!("{value:?}").len());
        if *used > self.bytes_max {
            let time = humantime::format_rfc3339_micros(std::time::SystemTime::now());
            let notice = format!(
                "{time}  WARN module{{{module}}}: exceeded --module-log-bytes-max; its lines are dropped for up to a minute\n"
            );
            drop(self.stderr.clone().write_all(notice.as_bytes()));
        }
        *used <= self.bytes_max
    }
}
