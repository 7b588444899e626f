//! Logs a warning about a lasting condition once. Loops that meet such a condition in every round give their event the
//! field `lasting = true`.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const MARK: &str = "lasting";
/// A condition has ended once its warning has not come for this long. No loop has longer rounds.
const QUIET: Duration = Duration::from_mins(5);
/// Beyond so many conditions at a time, further ones are logged in every round.
const MAX_CONDITIONS: usize = 256;

/// When each warning came last, by its text.
#[derive(Default)]
pub(crate) struct LastingWarnings(Mutex<BTreeMap<String, Instant>>);

impl LastingWarnings {
    fn is_news(&self, text: String, now: Instant) -> bool {
        let mut seen = self.0.lock();
        seen.retain(|_, at| now < *at + QUIET);

        let is_news = !seen.contains_key(&text);
        if !is_news || seen.len() < MAX_CONDITIONS {
            seen.insert(text, now);
        }
        is_news
    }
}

impl<S: Subscriber> Layer<S> for LastingWarnings {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if event.metadata().fields().field(MARK).is_none() {
            return true;
        }

        let mut text = String::new();
        event.record(&mut |_: &Field, value: &dyn Debug| {
            let _ = write!(text, "{value:?} ");
        });
        self.is_news(text, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn only_repeats_of_a_marked_warning_are_dropped() -> std::io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let log = tracing_subscriber::fmt().with_writer(std::sync::Mutex::new(file.reopen()?)).finish();

        tracing::subscriber::with_default(log.with(LastingWarnings::default()), || {
            for model in ["a", "b", "a", "a"] {
                tracing::warn!(model, lasting = true, "unreadable");
                tracing::warn!(model, "ended");
            }
        });

        let logged = std::fs::read_to_string(file.path())?;
        assert_eq!(["unreadable", "ended"].map(|text| logged.matches(text).count()), [2, 4]);
        Ok(())
    }

    #[test]
    fn a_condition_that_returns_after_a_pause_is_logged_again() {
        let (warnings, began) = (LastingWarnings::default(), Instant::now());
        let is_news =
            |minutes: u64| warnings.is_news("full".into(), began + Duration::from_secs(60 * minutes));
        assert_eq!([0, 4, 8, 12, 17].map(is_news), [true, false, false, false, true]);
    }
}
