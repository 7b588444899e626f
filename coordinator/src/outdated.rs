//! The members that were refused for their versions, and still dial.

use std::collections::BTreeMap;
use std::time::Duration;

/// Time for which a refusal counts. A laptop that finds no coordinator dials twice a minute.
const LIFETIME: Duration = Duration::from_secs(90);

/// Only members with a certificate of this cluster get this far, which bounds their number. Times are of one clock.
#[derive(Debug)]
pub(crate) struct Outdated<Member>(BTreeMap<Member, Duration>);

impl<Member> Default for Outdated<Member> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Member: Ord> Outdated<Member> {
    /// Returns whether the refusal is news.
    pub(crate) fn note(&mut self, member: Member, now: Duration) -> bool {
        self.0.retain(|_, at| now < *at + LIFETIME);
        self.0.insert(member, now).is_none()
    }

    /// Forgets a member that has got a session.
    pub(crate) fn forget(&mut self, member: &Member) {
        self.0.remove(member);
    }

    pub(crate) fn contains(&self, member: &Member, now: Duration) -> bool {
        self.0.get(member).is_some_and(|at| now < *at + LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_counts_until_it_gets_a_session_or_stops_dialling() {
        let mut outdated = Outdated::default();
        assert!(outdated.note(1, Duration::ZERO) && !outdated.note(1, Duration::ZERO));
        outdated.note(2, Duration::ZERO);
        outdated.forget(&2);

        assert_eq!([1, 2, 3].map(|member| outdated.contains(&member, LIFETIME / 2)), [true, false, false]);
        assert!(!outdated.contains(&1, LIFETIME));
    }
}
