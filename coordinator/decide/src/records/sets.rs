//! Versioned settings of a cluster, with the author of each version. Replicated; the newest is in force.

use std::collections::VecDeque;

use pomona_common::Versioned;
use serde::{Deserialize, Serialize};

use crate::records::reply::Reply;

/// Versions that are kept.
const MAX_VERSIONS: usize = 16;
/// Longest name of an author, in characters.
const MAX_AUTHOR_CHARS: usize = 64;

/// See the module's documentation; the newest last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sets<T>(pub VecDeque<Revision<T>>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision<T> {
    pub set: T,
    /// Name that its author gave.
    pub by: String,
    /// When, in seconds since 1970.
    pub at_s: u64,
}

impl<T> Default for Sets<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T: Versioned> Sets<T> {
    /// The set in force; `None` until one is made.
    pub fn current(&self) -> Option<&T> {
        self.0.back().map(|made| &made.set)
    }

    /// The set in force, or the default.
    pub fn in_force(&self) -> T
    where
        T: Default,
    {
        self.current().cloned().unwrap_or_default()
    }

    /// An earlier set, or the one in force.
    pub fn get(&self, version: u64) -> Option<&T> {
        let mut sets = self.0.iter().map(|made| &made.set);
        sets.find(|set| set.version() == version)
    }

    /// The version of the one that comes next.
    pub fn next(&self) -> u64 {
        self.current().map_or(0, T::version) + 1
    }

    /// The proposer has validated it. `apply` does not: checks may change with versions, and a log must always mean the
    /// same.
    pub(crate) fn add(&mut self, made: &Revision<T>) -> Reply {
        if self.0.back() == Some(made) {
            return Reply::Unchanged;
        }
        let next = self.next();
        if made.set.version() != next {
            return Reply::Refused(format!(
                "it was changed meanwhile, to version {}: see `pomona {}`, and try again",
                next - 1,
                T::SHOWN_BY
            ));
        }
        self.0.push_back(Revision {
            by: made.by.chars().filter(|c| !c.is_control()).take(MAX_AUTHOR_CHARS).collect(),
            ..made.clone()
        });
        let surplus = self.0.len().saturating_sub(MAX_VERSIONS);
        self.0.drain(..surplus);
        Reply::Done
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::Fallbacks;

    use super::*;

    fn made(version: u64) -> Revision<Fallbacks> {
        Revision { set: Fallbacks { version, ..Fallbacks::default() }, by: "admin".into(), at_s: version }
    }

    #[test]
    fn set_versions_are_sequential() {
        let mut sets = Sets::default();
        assert_eq!(sets.add(&made(1)), Reply::Done);
        assert_eq!(sets.add(&made(1)), Reply::Unchanged);
        let other = Revision { at_s: 7, ..made(1) };
        for bad in [other, made(3)] {
            assert_matches!(sets.add(&bad), Reply::Refused(why) if why.contains("version 1"));
        }
        for version in 2..40 {
            assert_eq!(sets.add(&made(version)), Reply::Done);
        }
        assert_eq!(sets.0.len(), MAX_VERSIONS);
        assert!(sets.get(39).is_some() && sets.get(1).is_none());
    }
}
