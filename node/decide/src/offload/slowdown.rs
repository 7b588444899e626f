//! Compares a turn's time on this machine with the time that it may take on another one.

use std::time::Duration;

use pomona_common::ModelName;
use pomona_routing::Work;

/// Own time up to which a turn stays beside a faster machine: little could be saved.
const SHORT_TURN: Duration = Duration::from_secs(3);
/// Factor by which a machine has to be faster to get a turn that could stay. Estimates are rough.
const MIN_SPEEDUP: u32 = 2;

/// The settings of a laptop's owner. The default bounds nothing, and keeps a cool laptop's turns.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct SpeedRules {
    /// Most times as long as here that a turn may take where a hot laptop sends it.
    pub max_slowdown: Option<f64>,
    /// Whether long turns go to a much faster machine.
    pub prefer_faster: bool,
}

impl SpeedRules {
    /// Longest time elsewhere of a turn that is shed, and would take `own` here; `None` if there is no bound.
    pub fn shed_within(self, own: Duration) -> Option<Duration> {
        Duration::try_from_secs_f64(own.as_secs_f64() * self.max_slowdown?).ok()
    }

    /// Longest time elsewhere for which a turn leaves although it could stay; `None` if it stays.
    pub fn faster_within(self, own: Duration) -> Option<Duration> {
        (self.prefer_faster && own > SHORT_TURN).then(|| own / MIN_SPEEDUP)
    }
}

/// The expected time of one turn on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnEstimate {
    pub model: ModelName,
    pub work: Work,
    /// Tokens of the prompt that this machine has.
    pub cached: u32,
    /// With the requests that run beside it.
    pub here: Duration,
    /// Longest time at which another machine gets it, if it is offered under a bound.
    pub within: Option<Duration>,
}
