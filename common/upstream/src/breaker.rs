//! Circuit breaker (Nygard, Release It!, ch. 5.2). After a few failures in a row a server gets no requests for a while;
//! then the outcome of one trial request decides for all. Pure: times are parameters.

use std::time::Duration;

/// Failures in a row that open the breaker: one may be an accident.
const FAILURE_THRESHOLD: u32 = 3;
/// First time that it stays open; doubled after each trial that fails.
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
/// Longest such time, whatever the server asks.
const MAX_BACKOFF: Duration = Duration::from_mins(5);

/// Times count from any moment, the same for all calls.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Breaker {
    failures: u32,
    /// End and length of the time that it is open.
    open: Option<(Duration, Duration)>,
    /// Whether the server asked for that.
    asked: bool,
    /// A trial request is under way.
    trial: bool,
}

impl Breaker {
    /// Admits a request, and returns whether it is the trial. Every admitted request ends in one of the other calls.
    ///
    /// # Errors
    /// Time until the next try.
    pub fn admit(&mut self, now: Duration) -> Result<bool, Duration> {
        let Some((until, _)) = self.open else {
            return Ok(false);
        };
        if now < until {
            return Err(until - now);
        }
        if self.trial {
            return Err(INITIAL_BACKOFF);
        }
        self.trial = true;
        Ok(true)
    }

    /// The server has begun to answer: others may ask again. Its failures are forgotten only after a whole answer,
    /// since some servers break off every time.
    pub fn began(&mut self, is_trial: bool) {
        if is_trial {
            self.open = None;
            self.trial = false;
            self.failures = FAILURE_THRESHOLD - 1;
        }
    }

    /// It made a whole answer.
    pub fn succeeded(&mut self) {
        *self = Self::default();
    }

    pub fn failed(&mut self, is_trial: bool, now: Duration, retry_after: Option<Duration>) {
        let is_trial = is_trial && std::mem::take(&mut self.trial);
        self.failures = self.failures.saturating_add(1);
        if self.failures < FAILURE_THRESHOLD && retry_after.is_none() && !is_trial {
            return;
        }
        let waits = match self.open {
            // Requests from before it opened do not lengthen the time.
            Some((_, wait)) if !is_trial => wait,
            Some((_, wait)) => wait * 2,
            None => INITIAL_BACKOFF,
        };
        let wait = waits.max(retry_after.unwrap_or_default()).min(MAX_BACKOFF);
        let until = self.open.map_or(Duration::ZERO, |(until, _)| until);
        self.open = Some(((now + wait).max(until), wait));
        self.asked = retry_after.is_some();
    }

    /// The client left, or the request was at fault: neither counts.
    pub fn gave_up(&mut self, is_trial: bool) {
        self.trial &= !is_trial;
    }

    /// Whether the server set the time, after which it has room.
    pub fn asked_for_it(&self) -> bool {
        self.asked
    }

    /// Remaining time that it is open, if it is.
    pub fn left_alone(&self, now: Duration) -> Option<Duration> {
        let (until, _) = self.open?;
        Some(until.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn breaker_backs_off_and_closes_on_success() {
        let mut breaker = Breaker::default();
        for _ in 0..FAILURE_THRESHOLD {
            assert_eq!(breaker.admit(s(0)), Ok(false));
            breaker.failed(false, s(0), None);
        }
        assert_eq!(breaker.admit(s(1)), Err(s(4)));
        assert_eq!(breaker.admit(s(5)), Ok(true), "one tries");
        assert_eq!(breaker.admit(s(5)), Err(INITIAL_BACKOFF), "and nobody else");
        // An earlier request ends, which is not the trial's outcome.
        breaker.gave_up(false);
        assert_eq!(breaker.admit(s(5)), Err(INITIAL_BACKOFF));
        breaker.failed(true, s(6), None);
        assert_eq!(breaker.admit(s(7)), Err(s(9)));
        assert_eq!(breaker.admit(s(16)), Ok(true));
        breaker.gave_up(true);
        assert_eq!(breaker.admit(s(16)), Ok(true));
        breaker.began(true);
        assert_eq!((breaker.admit(s(16)), breaker.admit(s(16))), (Ok(false), Ok(false)));
        // One that begins and breaks off is no better.
        breaker.failed(false, s(17), None);
        assert_eq!(breaker.admit(s(18)), Err(s(4)));
        assert_eq!(breaker.admit(s(22)), Ok(true));
        breaker.began(true);
        breaker.succeeded();
        assert_eq!(breaker, Breaker::default());
    }

    #[test]
    fn retry_after_is_capped_at_max_backoff() {
        for (asked, waits) in [(s(60), s(60)), (s(86_400), MAX_BACKOFF)] {
            let mut breaker = Breaker::default();
            breaker.failed(false, s(1), Some(asked));
            assert_eq!(breaker.admit(s(1)), Err(waits));
        }
    }

    proptest! {
        /// A server that is well again is asked again, whatever came before; and one request tries at a time.
        #[test]
        fn breaker_always_recovers(steps in prop::collection::vec((0..5u8, 0..400u64), 0..60)) {
            let (mut breaker, mut now, mut under_way) = (Breaker::default(), s(0), Vec::new());
            for (step, seconds) in steps {
                match (step, under_way.len()) {
                    (0, _) => under_way.extend(breaker.admit(now).ok()),
                    (1, 1..) => breaker.failed(under_way.remove(seconds as usize % under_way.len()), now, None),
                    (2, 1..) => breaker.gave_up(under_way.remove(seconds as usize % under_way.len())),
                    (3, 1..) => {
                        let which = seconds as usize % under_way.len();
                        breaker.began(std::mem::take(&mut under_way[which]));
                    }
                    (4, _) => now += s(seconds),
                    _ => {}
                }
                prop_assert!(under_way.iter().filter(|is_trial| **is_trial).count() <= 1);
            }
            under_way.into_iter().for_each(|is_trial| breaker.gave_up(is_trial));
            now += MAX_BACKOFF;
            prop_assert!(breaker.admit(now).is_ok());
            breaker.succeeded();
            prop_assert_eq!(breaker.admit(now), Ok(false));
        }
    }
}
