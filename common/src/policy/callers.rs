//! Rules by which callers share the bounded queues of one class.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, RequestId};

/// Time after a refusal for which the busiest caller is reported.
pub const REFUSAL_MEMORY: Duration = Duration::from_mins(1);

/// The detail of a [displaced](displaced_entry) request's refusal.
pub const DISPLACED: &str = "a queue is full, and this caller has the most requests in it";

/// Never rename a variant: the names are on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallerId {
    /// An API key, by its [cache salt](crate::KeyId::cache_salt).
    Key(u64),
    /// The clients without a key on a node's machine; `None` for all others without a key.
    Keyless(Option<NodeId>),
}

impl CallerId {
    pub fn new(cache_salt: u64, origin: Option<NodeId>) -> Self {
        if cache_salt == 0 { Self::Keyless(origin) } else { Self::Key(cache_salt) }
    }
}

impl Default for CallerId {
    fn default() -> Self {
        Self::Keyless(None)
    }
}

/// A request as a full queue sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueClaim {
    pub caller: CallerId,
    /// The request is the rest of accepted work, so no other one takes its place in a queue.
    pub is_accepted: bool,
    /// The client's request, which all its answers share.
    pub request: Option<RequestId>,
    /// Whether its [place](crate::AnswerPlace) is not the first. False for the parts of a list to embed.
    pub is_later_answer: bool,
}

pub fn count_by_caller(callers: impl IntoIterator<Item = CallerId>) -> BTreeMap<CallerId, u32> {
    let mut counts = BTreeMap::new();
    for caller in callers {
        *counts.entry(caller).or_default() += 1;
    }
    counts
}

/// Chooses the entry that a full queue refuses instead of a `new` one: the latest entry of the caller with the most
/// entries. `waiting` is in the order of arrival.
pub fn displaced_entry<T: Copy>(waiting: &[(T, QueueClaim)], new: QueueClaim) -> Option<T> {
    let counts = count_by_caller(waiting.iter().map(|(_, claim)| claim.caller));
    let own = counts.get(&new.caller).copied().unwrap_or(0);

    // With a difference of one, two callers would keep displacing each other.
    let gives_way = |claim: &QueueClaim| {
        !claim.is_accepted
            && (counts[&claim.caller] > own + 1 || (new.is_accepted && claim.caller == new.caller))
    };
    let able = waiting.iter().filter(|(_, claim)| gives_way(claim));
    able.max_by_key(|(_, claim)| counts[&claim.caller]).map(|(entry, _)| *entry)
}

/// Counts the requests under a limit that cannot take any back. At the limit, it still admits a caller up to an equal
/// share, so a single caller can use the whole limit without blocking other callers.
#[derive(Debug)]
pub struct SharedLimit {
    limit: usize,
    taken: BTreeMap<CallerId, usize>,
}

impl SharedLimit {
    pub fn new(limit: usize) -> Self {
        Self { limit, taken: BTreeMap::new() }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Requests beyond a lower limit keep their places.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Returns whether the caller gets a place.
    pub fn try_take(&mut self, caller: CallerId) -> bool {
        let own = self.taken.get(&caller).copied().unwrap_or(0);
        let callers = self.taken.len() + usize::from(own == 0);
        let total = self.total();

        // The hard bound has room for one caller's whole limit, a second one's half, and a quarter for the rest.
        let is_within_share = own < (self.limit / callers).max(1) && total < self.limit * 7 / 4;
        let is_admitted = total < self.limit || is_within_share;
        if is_admitted {
            self.taken.insert(caller, own + 1);
        }
        is_admitted
    }

    pub fn release(&mut self, caller: CallerId) {
        if let Some(own) = self.taken.remove(&caller).filter(|own| *own > 1) {
            self.taken.insert(caller, own - 1);
        }
    }

    pub fn total(&self) -> usize {
        self.taken.values().sum()
    }

    pub fn busiest(&self) -> Option<(CallerId, usize)> {
        self.taken.iter().map(|(caller, count)| (*caller, *count)).max_by_key(|(_, count)| *count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter for each caller; a capital stands for accepted work.
    fn claim(letter: char) -> QueueClaim {
        let caller = CallerId::Key(letter.to_ascii_lowercase().into());
        QueueClaim { caller, is_accepted: letter.is_uppercase(), ..QueueClaim::default() }
    }

    #[test]
    fn a_full_queue_refuses_the_latest_new_request_of_the_caller_who_has_most() {
        for (queue, new, displaced) in [
            ("aaab", 'c', Some(2)),
            ("aaab", 'b', Some(2)),
            ("aabbb", 'c', Some(4)),
            ("aaaa", 'a', None),
            ("aab", 'b', None),
            ("abc", 'd', None),
            ("", 'a', None),
            ("aaAA", 'b', Some(1)),
            ("AAAA", 'b', None),
            ("aaAA", 'A', Some(1)),
            ("AAAbb", 'A', None),
        ] {
            let waiting: Vec<_> = queue.chars().map(claim).enumerate().collect();
            assert_eq!(displaced_entry(&waiting, claim(new)), displaced, "{new} at {queue}");
        }
    }

    #[test]
    fn a_key_is_one_caller_on_all_machines_and_each_machine_without_a_key_is_another() {
        let [first, second] = [1, 2].map(|bits| Some(NodeId::from_bits(bits)));
        assert_eq!(CallerId::new(7, first), CallerId::new(7, second));
        assert_ne!(CallerId::new(0, first), CallerId::new(0, second));
    }

    #[test]
    fn a_shared_limit_admits_further_callers_within_a_bound() {
        let mut limit = SharedLimit::new(100);
        let mut take_all = |key| (0..1000).filter(|_| limit.try_take(CallerId::Key(key))).count();
        assert_eq!([1, 2, 3, 4].map(&mut take_all), [100, 50, 25, 0]);

        (0..40).for_each(|_| limit.release(CallerId::Key(1)));
        assert!(!limit.try_take(CallerId::Key(1)));
        assert!(limit.try_take(CallerId::Key(4)));
        assert_eq!(limit.busiest(), Some((CallerId::Key(1), 60)));
    }
}
