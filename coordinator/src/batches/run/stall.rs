//! Decides whether a running job waits, and for what. A job that waits holds no place.

use std::time::Duration;

/// Time without a finished line from which a job may be standing still.
const NOTABLE_QUIET: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Signs {
    /// Time since a line last finished.
    pub(super) quiet: Duration,
    /// Whether a node has accepted one of the lines in flight.
    pub(super) is_granted: bool,
    /// Message of the latest refusal, unless lines have run since.
    pub(super) refusal: Option<String>,
    /// Why the remaining lines are set aside, if no others are left.
    pub(super) set_aside: Option<String>,
}

/// `evident` explains a standstill from the state and the nodes' reports.
pub(super) fn reason(signs: Signs, evident: impl FnOnce() -> Option<String>) -> Option<String> {
    let is_quiet = signs.quiet >= NOTABLE_QUIET;
    if signs.is_granted {
        return is_quiet.then(evident).flatten();
    }
    let known = signs.set_aside.or(signs.refusal);
    if known.is_some() || !is_quiet {
        return known;
    }
    evident().or_else(|| Some("other requests use all batch slots that it may take".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_without_a_running_line_always_has_a_reason() {
        let of = |quiet_s: u64, is_granted: bool, refusal: Option<&str>, evident: Option<&str>| {
            let signs = Signs {
                quiet: Duration::from_secs(quiet_s),
                is_granted,
                refusal: refusal.map(str::to_owned),
                set_aside: None,
            };
            reason(signs, || evident.map(str::to_owned))
        };
        assert_eq!(of(0, false, None, None), None);
        assert_eq!(of(0, false, Some("limit"), None).as_deref(), Some("limit"));
        assert!(of(60, false, None, None).is_some());
        // A long answer is no wait, whatever was refused beside it.
        assert_eq!(of(600, true, Some("limit"), None), None);
        assert_eq!(of(600, true, None, Some("sheds")).as_deref(), Some("sheds"));
    }
}
