//! Keeps the record of the wall clock's settings, so that a restart does not make a wrong clock trusted.

use std::fs;
use std::path::Path;
use std::time::Duration;

use pomona_common::{StateFolder, durable};

/// A jump's hold begins when it is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Call it before anything is deleted by age.
pub(super) fn resume(state: &Path) {
    let record = fs::read_to_string(StateFolder::new(state).clock_jumps()).unwrap_or_default();
    pomona_clocks::resume_jumps(&record);
}

/// Logs and records jumps; never returns.
pub(super) async fn watch(state: &Path) {
    let (mut saved, mut logged_s) = (String::new(), None);
    loop {
        let by_s = pomona_clocks::jump().map(|jump| jump.by_s);
        if by_s.is_some() && logged_s.is_none() {
            tracing::warn!(seconds = by_s, "the clock jumped: deletions wait until its new time has lasted");
        }
        logged_s = by_s;
        let record = pomona_clocks::record_jumps();
        if record != saved {
            saved.clone_from(&record);
            let path = StateFolder::new(state).clock_jumps();
            let written = tokio::task::spawn_blocking(move || durable::write(&path, record)).await;
            if let Ok(Err(error)) = written {
                tracing::debug!(%error, "the clock's setting is not recorded");
            }
        }
        pomona_clocks::tick(POLL_INTERVAL).await;
    }
}
