//! Bounds on the launches of attention, which a node learns from those that macOS's GPU watchdog ends.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Has the limits of a serving engine. A node that sets it, also to nothing, can read `EngineEvent::DeviceFailed`.
pub const LAUNCH_LIMITS_VARIABLE: &str = "POMONA_ENGINE_LAUNCH_LIMITS";
/// Queries of the smallest launches. Up to this many, Metal does not take its kernel for prompts, in which each
/// threadgroup walks all keys however few the queries are.
pub const SMALLEST_QUERIES: u32 = 8;
/// A launch over fewer keys is too short to have held the GPU up.
const LONG_KEYS: u32 = 512;

/// The attention of one sequence in one layer, or a part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    pub sequence: u64,
    pub queries: u32,
    pub keys: u32,
}

impl Launch {
    pub fn is_long(self) -> bool {
        self.keys >= LONG_KEYS
    }
}

/// For each limit of queries, the number of keys from which it applies. The limits are powers of two, so there are few.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchLimits(BTreeMap<u32, u32>);

impl LaunchLimits {
    /// Most queries of a launch over so many keys.
    pub fn max_queries(&self, keys: u32) -> Option<u32> {
        self.0.iter().find(|(_, from_keys)| keys >= **from_keys).map(|(queries, _)| *queries)
    }

    /// Fewest keys that have a limit.
    pub fn first_keys(&self) -> Option<u32> {
        self.0.values().copied().min()
    }

    /// Makes launches like one that was ended smaller: a quarter at first, and then the smallest, since each attempt
    /// costs a whole prefill. Contexts up to three quarters of its own keep their speed.
    pub fn tighten(&mut self, ended: Launch) {
        if ended.queries <= SMALLEST_QUERIES {
            return;
        }

        // A limit also applies to the chunk before its keys.
        let was_limited = self.max_queries(ended.keys).is_some() || self.0.contains_key(&ended.queries);
        let quarter = 1 << (ended.queries / 4).ilog2();
        let queries = if was_limited { SMALLEST_QUERIES } else { SMALLEST_QUERIES.max(quarter) };
        let from_keys = self.0.entry(queries).or_insert(u32::MAX);
        *from_keys = (ended.keys - ended.keys / 4).min(*from_keys);
    }
}

/// `QUERIES:KEYS`, separated by commas.
impl fmt::Display for LaunchLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = self.0.iter().map(|(queries, from_keys)| format!("{queries}:{from_keys}"));
        f.write_str(&limits.collect::<Vec<_>>().join(","))
    }
}

impl FromStr for LaunchLimits {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut limits = BTreeMap::new();
        for limit in text.split_terminator(',') {
            let (queries, from_keys) = limit.split_once(':').unwrap_or((limit, ""));
            limits.insert(queries.parse::<u32>()?.max(SMALLEST_QUERIES), from_keys.parse()?);
        }
        Ok(Self(limits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(ended: &[(u32, u32)]) -> LaunchLimits {
        let mut limits = LaunchLimits::default();
        for &(queries, keys) in ended {
            limits.tighten(Launch { sequence: 1, queries, keys });
        }
        limits
    }

    #[test]
    fn two_kills_lead_to_the_smallest_launches_and_leave_shorter_contexts_alone() {
        let queries = |limits: LaunchLimits| [13_000, 48_000, 90_000].map(|keys| limits.max_queries(keys));
        assert_eq!(queries(after(&[(128, 64_000)])), [None, Some(32), Some(32)]);
        assert_eq!(queries(after(&[(128, 64_000), (32, 120_000)])), [None, Some(32), Some(8)]);
        assert_eq!(queries(after(&[(128, 64_000), (2048, 16_000)])), [Some(512), Some(32), Some(32)]);
        assert_eq!(after(&[(4096, 4096), (1024, 1024)]).max_queries(1024), Some(8));
    }

    #[test]
    fn a_launch_that_was_ended_is_not_made_again_unless_it_is_the_smallest() {
        for queries in 1..3000 {
            let next = after(&[(queries, 70_000)]).max_queries(70_000);
            assert_eq!(next.is_some_and(|next| next < queries), queries > SMALLEST_QUERIES, "{queries}");
        }
        // A decode step says nothing about prompts.
        assert_eq!(after(&[(1, 70_000)]), LaunchLimits::default());
    }

    #[test]
    fn limits_survive_their_text() {
        for limits in [after(&[]), after(&[(128, 64_000), (32, 120_000)])] {
            assert_eq!(limits.to_string().parse(), Ok(limits));
        }
        for wrong in ["8", "8:", "a:1", "8:1,,", "-8:1"] {
            assert!(wrong.parse::<LaunchLimits>().is_err(), "{wrong}");
        }
        assert_eq!("0:0".parse::<LaunchLimits>().unwrap().max_queries(1), Some(SMALLEST_QUERIES));
    }
}
