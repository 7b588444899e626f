//! The one table that says what a Mac with a drawback is fit for. `ClusterState::drawbacks` finds those that hold.
//!
//! Permissions are not in it: a Mac that a request must not use is no candidate at all.

use std::fmt;

use pomona_common::Class;

/// A state that makes a Mac a worse choice for a model's work, gravest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drawback {
    Failing,
    Silent,
    Draining,
    /// The model is being moved off the Mac, because memory was short.
    Relocating,
    /// `pomona stop` unloads the model as soon as it is idle.
    Stopped,
    /// The highest level of shedding.
    Unloading,
    Shedding,
    Late,
    /// The model is dormant, and its load would take memory from other programs.
    NoRoomToWake,
    Slow,
}

/// What a Mac is considered for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Request(Class),
    /// The Mac's slots count for the lines that a job keeps in flight. A job without such a Mac still sends one line.
    JobWindow,
    Stage,
    StandbyCopy,
    NewReplica,
    /// Another Mac gives up work of this class, because this one is there.
    TakesWork(Class),
    /// The Mac's replica makes another one unnecessary.
    ReplacesReplica,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Ignored,
    /// After the other Macs of its kind, but before the next kind.
    LastOfKind,
    Last,
    Never,
}

impl Drawback {
    pub const ALL: [Self; 10] = [
        Self::Failing,
        Self::Silent,
        Self::Draining,
        Self::Relocating,
        Self::Stopped,
        Self::Unloading,
        Self::Shedding,
        Self::Late,
        Self::NoRoomToWake,
        Self::Slow,
    ];

    /// The table. Neither match has a wildcard, so a new drawback or purpose does not compile without its cells.
    ///
    /// Silence, lateness, slowness and shedding pass. So a Mac with them keeps its replicas, and its standby copies,
    /// which another Mac would have to write anew.
    pub fn effect(self, purpose: Purpose) -> Effect {
        use Effect::{Ignored, Last, LastOfKind, Never};

        #[rustfmt::skip]
        let [request, job_window, stage, standby_copy, new_replica, takes_work, replaces] = match self {
            //                    request     window   stage    standby  new replica takes    replaces
            Self::Failing =>      [Last,       Never,   Never,   Never,   Last,       Never,   Never],
            Self::Silent =>       [Last,       Never,   Never,   Ignored, Last,       Never,   Ignored],
            Self::Draining =>     [Last,       Never,   Never,   Never,   Never,      Never,   Never],
            Self::Relocating =>   [Last,       Ignored, Never,   Ignored, Never,      Never,   Never],
            Self::Stopped =>      [Last,       Ignored, Ignored, Ignored, Never,      Ignored, Ignored],
            Self::Unloading =>    [Ignored,    Never,   Never,   Ignored, Ignored,    Never,   Ignored],
            Self::Shedding =>     [Last,       Never,   Never,   Ignored, Ignored,    Never,   Ignored],
            Self::Late =>         [Last,       Never,   Never,   Ignored, Never,      Never,   Ignored],
            Self::NoRoomToWake => [Last,       Never,   Ignored, Ignored, Ignored,    Never,   Ignored],
            Self::Slow =>         [LastOfKind, Ignored, Never,   Ignored, LastOfKind, Never,   Ignored],
        };

        match purpose {
            // No Mac sheds the work that a person waits for.
            Purpose::Request(Class::Interactive) | Purpose::TakesWork(Class::Interactive)
                if self == Self::Shedding =>
            {
                Ignored
            }
            Purpose::Request(_) => request,
            Purpose::JobWindow => job_window,
            Purpose::Stage => stage,
            Purpose::StandbyCopy => standby_copy,
            Purpose::NewReplica => new_replica,
            Purpose::TakesWork(_) => takes_work,
            Purpose::ReplacesReplica => replaces,
        }
    }

    /// The words that follow a Mac's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Failing => "has an engine that keeps failing",
            Self::Silent => "has an engine that does not respond",
            Self::Draining => "is draining",
            Self::Relocating => "was low on memory with the model",
            Self::Stopped => "has stopped the model",
            Self::Unloading | Self::Shedding => "sheds batch work",
            Self::Late => "is late with its reports",
            Self::NoRoomToWake => "lacks the memory to wake the model",
            Self::Slow => "runs at under half its usual speed",
        }
    }

    const fn bit(self) -> u16 {
        0x8000 >> self as u16
    }
}

impl fmt::Display for Drawback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A set of drawbacks. Of two sets, the one with the graver drawback is greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Drawbacks(u16);

impl Drawbacks {
    pub const NONE: Self = Self(0);

    pub fn contains(self, drawback: Drawback) -> bool {
        self.0 & drawback.bit() != 0
    }

    pub fn is_empty(self) -> bool {
        self == Self::NONE
    }

    /// The gravest first.
    pub fn iter(self) -> impl Iterator<Item = Drawback> {
        Drawback::ALL.into_iter().filter(move |drawback| self.contains(*drawback))
    }

    #[must_use]
    pub fn with(self, drawback: Drawback) -> Self {
        Self(self.0 | drawback.bit())
    }

    #[must_use]
    pub fn without(self, drawback: Drawback) -> Self {
        Self(self.0 & !drawback.bit())
    }

    /// The drawbacks that have this effect on a purpose.
    #[must_use]
    pub fn with_effect(self, effect: Effect, purpose: Purpose) -> Self {
        self.iter().filter(|drawback| drawback.effect(purpose) == effect).collect()
    }

    /// The gravest one that rules the Mac out for a purpose.
    pub fn bar(self, purpose: Purpose) -> Option<Drawback> {
        self.iter().find(|drawback| drawback.effect(purpose) == Effect::Never)
    }

    /// Whether no drawback rules the Mac out for a purpose.
    pub fn allow(self, purpose: Purpose) -> bool {
        self.bar(purpose).is_none()
    }
}

impl From<Drawback> for Drawbacks {
    fn from(drawback: Drawback) -> Self {
        Self(drawback.bit())
    }
}

impl FromIterator<Drawback> for Drawbacks {
    fn from_iter<I: IntoIterator<Item = Drawback>>(drawbacks: I) -> Self {
        Self(drawbacks.into_iter().fold(0, |bits, drawback| bits | drawback.bit()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_graver_drawback_outweighs_all_lesser_ones() {
        for (index, drawback) in Drawback::ALL.into_iter().enumerate() {
            assert_eq!(drawback as usize, index, "`ALL` has every drawback, in order");
            let lesser: Drawbacks = Drawback::ALL[index + 1..].iter().copied().collect();
            assert!(Drawbacks::from(drawback) > lesser, "{drawback:?}");
        }
    }

    #[test]
    fn no_drawback_rules_out_a_request() {
        let all: Drawbacks = Drawback::ALL.into_iter().collect();
        assert!(Class::ALL.into_iter().all(|class| all.allow(Purpose::Request(class))));
    }
}
