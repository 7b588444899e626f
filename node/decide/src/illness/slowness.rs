//! Follows how far an engine's steps have fallen behind their usual speed. The engine compares only steps of one kind,
//! so a full batch or a long context is not slow.

use std::time::Duration;

use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};

/// Shares of the usual speed below which an engine becomes slow, and stays so.
const SLOW_PERCENT: u32 = 50;
const RECOVERED_PERCENT: u32 = 60;
/// Time for which a verdict outlasts its steps. A slow engine gets little work, and so measures little.
const VERDICT_TTL: Duration = Duration::from_mins(10);
/// Time for which an excuse outlasts its cause: the engine averages over 30 s, and probes are late.
const EXCUSE_TTL: Duration = Duration::from_secs(45);

/// The speed of one run of the engine.
#[derive(Debug, Default)]
pub struct Slowness {
    /// The engine's latest share, `None` while it has too few steps.
    measured: Option<u32>,
    /// The share that makes it slow, and when that was measured.
    verdict: Option<(u32, Duration)>,
    /// Whether an answer has ended since the latest share.
    has_answered: bool,
    excused_until: Duration,
    best: ModelSpeeds,
}

impl Slowness {
    pub fn note_steps(&mut self, percent: Option<u32>, now: Duration) {
        let has_answered = std::mem::take(&mut self.has_answered);
        let limit = if self.verdict.is_some() { RECOVERED_PERCENT } else { SLOW_PERCENT };
        self.measured = percent;

        self.verdict = match percent {
            _ if now < self.excused_until => None,
            Some(percent) => (percent < limit).then_some((percent, now)),
            // An answer that was too short to measure was not slow.
            None => self.verdict.filter(|(_, at)| !has_answered && now.saturating_sub(*at) < VERDICT_TTL),
        };
    }

    pub fn on_answer(&mut self) {
        self.has_answered = true;
    }

    /// Notes a cause that slows a healthy machine, such as a laptop's heat.
    pub fn excuse(&mut self, now: Duration) {
        self.excused_until = now + EXCUSE_TTL;
    }

    pub(super) fn percent(&self) -> Option<u32> {
        self.verdict.map(|(percent, _)| percent)
    }

    /// The speeds to report. An engine measures decoding only for lone answers, and a slow one's answers overlap. So
    /// each time is at least the best one, divided by the share. Dividing the measured time would count twice.
    pub fn correct(&mut self, mut speeds: ModelSpeeds) -> ModelSpeeds {
        let percent = u64::from(self.percent().or(self.measured).unwrap_or(100).max(1));
        self.best.retain(|model, _| speeds.contains_key(model));

        for (model, speed) in &mut speeds {
            let best = self.best.entry(model.clone()).or_default();
            for (time, best) in times(speed).into_iter().zip(times(best)) {
                *best = time.iter().chain(&*best).min().copied();
                *time = time.zip(*best).map(|(time, best)| time.max(best.saturating_mul(100) / percent));
            }
        }
        speeds
    }
}

fn times(speed: &mut ModelSpeed) -> [&mut Option<u64>; 2] {
    [&mut speed.prefill_ns_per_token, &mut speed.decode_ns_per_token]
}
