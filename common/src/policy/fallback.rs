//! Ordered targets for the requests of each class.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::policy::class::Class;
use crate::policy::cloud::CloudName;
use crate::policy::role::MachineRole;

/// Seconds that a `pause` without a time holds a request.
const DEFAULT_PAUSE_S: u32 = 10;
/// Targets of one list, `pause` included.
const MAX_TARGETS: usize = 8;

/// One entry of a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The machine whose endpoint was called.
    Local,
    /// Machines of this kind.
    Pool(MachineRole),
    /// Holds requests without a free slot for so many seconds, retrying; then refuses them.
    Pause {
        /// At most [`limits::QUEUE`]'s wait.
        seconds: u32,
    },
    /// A service outside the cluster, if it is approved.
    Cloud(CloudName),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Local => f.write_str("local"),
            Target::Pool(role) => role.fmt(f),
            Target::Pause { seconds } => write!(f, "pause:{seconds}"),
            Target::Cloud(name) => write!(f, "cloud:{name}"),
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(name) = text.strip_prefix("cloud:") {
            let name = name.parse::<CloudName>().map_err(|error| error.to_string())?;
            return Ok(Target::Cloud(name));
        }
        let seconds = match text.split_once(':') {
            Some(("pause", seconds)) => seconds.parse().ok(),
            _ if text == "pause" => Some(DEFAULT_PAUSE_S),
            _ => None,
        };
        match (text, seconds) {
            ("local", _) => Ok(Target::Local),
            (_, Some(seconds)) => Ok(Target::Pause { seconds }),
            _ => text.parse().map(Target::Pool).map_err(|_| {
                let shown: String = text.chars().take(40).collect();
                format!(
                    "unknown target `{shown}`: use local, laptop, rack, rented, cloud:NAME, and pause or \
                     pause:SECONDS"
                )
            }),
        }
    }
}

/// The list of one class, the first choice first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fallback(pub Vec<Target>);

impl Fallback {
    /// Defaults: racks, then rented machines, then laptops. Interactive and background work prefers the machine that
    /// was called, batch uses it last.
    pub fn of(class: Class) -> Self {
        use MachineRole::{Laptop, Rack, Rented};
        use Target::{Local, Pause, Pool};
        Self(match class {
            Class::Interactive | Class::Background => {
                vec![Local, Pool(Rack), Pool(Rented), Pool(Laptop), Pause { seconds: 5 }]
            }
            Class::Batch => {
                vec![Pool(Rack), Pool(Rented), Pool(Laptop), Local, Pause { seconds: DEFAULT_PAUSE_S }]
            }
        })
    }

    /// The agreed list of a class, or the default.
    pub fn in_force(agreed: Option<&Fallbacks>, class: Class) -> Cow<'_, Self> {
        match agreed {
            Some(lists) => Cow::Borrowed(lists.class(class)),
            None => Cow::Owned(Self::of(class)),
        }
    }

    /// Position of a kind of machine in the list; `None` if it may not answer.
    pub fn rank(&self, role: MachineRole) -> Option<usize> {
        self.0.iter().position(|target| *target == Target::Pool(role))
    }

    /// Whether `local` comes first in the list; `None` if the machine that was called may not answer.
    pub fn local(&self) -> Option<bool> {
        let place = self.0.iter().position(|target| *target == Target::Local)?;
        Some(place == 0)
    }

    /// Whether the list names machines other than the one that was called.
    pub fn has_pools(&self) -> bool {
        self.0.iter().any(|target| matches!(target, Target::Pool(_)))
    }

    /// Time to hold a request without a free slot.
    pub fn hold(&self) -> Duration {
        let pauses = self.0.iter().filter_map(|target| match target {
            Target::Pause { seconds } => Some(u64::from(*seconds)),
            Target::Local | Target::Pool(_) | Target::Cloud(_) => None,
        });
        Duration::from_secs(pauses.sum())
    }

    /// The clouds that may answer when no machine does, in order.
    pub fn clouds(&self) -> impl Iterator<Item = &CloudName> {
        self.0.iter().filter_map(|target| match target {
            Target::Cloud(name) => Some(name),
            Target::Local | Target::Pool(_) | Target::Pause { .. } => None,
        })
    }

    /// Every contradiction in the list of a class, in the user's terms.
    fn problems(&self, class: Class) -> Vec<String> {
        let mut problems = Vec::new();
        let mut check = |sound: bool, text: &str| {
            if !sound {
                problems.push(format!("{class}: {text}"));
            }
        };
        let targets = &self.0;
        check(targets.len() <= MAX_TARGETS, "a list has at most 8 entries");
        let is_pause = |target: &&Target| matches!(target, Target::Pause { .. });
        let is_machine = |target: &Target| matches!(target, Target::Local | Target::Pool(_));
        check(targets.iter().any(is_machine), "the list has no machine: add local, laptop, rack or rented");
        let clouds_from = targets.iter().position(|target| matches!(target, Target::Cloud(_)));
        check(
            clouds_from.is_none_or(|from| !targets[from..].iter().any(is_machine)),
            "clouds must come after all machines",
        );
        let twice = (1..targets.len()).any(|i| targets[..i].contains(&targets[i]));
        check(!twice, "the list has a duplicate target");
        let before_last = targets.len().saturating_sub(1);
        check(
            !targets[..before_last].iter().any(|target| is_pause(&target)),
            "pause must be last in the list",
        );
        let longest = limits::QUEUE.wait;
        check(self.hold() <= longest, &format!("a request is held for at most {} s", longest.as_secs()));
        let is_last = |place: usize| !targets[place + 1..].iter().any(is_machine);
        let local = targets.iter().position(|target| *target == Target::Local);
        check(
            local.is_none_or(|place| place == 0 || is_last(place)),
            "local must come first, or after all other machines",
        );
        check(
            class == Class::Batch || self.local() == Some(true),
            "local must come first, so that interactive requests stay on the user's own machine",
        );
        problems
    }
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let targets: Vec<String> = self.0.iter().map(Target::to_string).collect();
        f.write_str(&targets.join(", "))
    }
}

impl FromStr for Fallback {
    type Err = String;

    /// Targets with commas between them.
    fn from_str(text: &str) -> Result<Self, String> {
        let targets = text.split(',').map(|target| target.trim().parse());
        targets.collect::<Result<_, _>>().map(Self)
    }
}

/// The lists of all classes, under one version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fallbacks {
    /// Counts the agreed versions from 1; 0 is the built-in default.
    pub version: u64,
    pub interactive: Fallback,
    pub background: Fallback,
    pub batch: Fallback,
}

impl Default for Fallbacks {
    fn default() -> Self {
        Self {
            version: 0,
            interactive: Fallback::of(Class::Interactive),
            background: Fallback::of(Class::Background),
            batch: Fallback::of(Class::Batch),
        }
    }
}

impl Fallbacks {
    /// The list of one class.
    pub const fn class(&self, class: Class) -> &Fallback {
        match class {
            Class::Interactive => &self.interactive,
            Class::Background => &self.background,
            Class::Batch => &self.batch,
        }
    }

    /// Sets the list of one class.
    pub fn set(&mut self, class: Class, list: Fallback) {
        *match class {
            Class::Interactive => &mut self.interactive,
            Class::Background => &mut self.background,
            Class::Batch => &mut self.batch,
        } = list;
    }

    /// Every contradiction, in the user's terms; empty when the lists are sound.
    pub fn problems(&self) -> Vec<String> {
        let of_class = |class| self.class(class).problems(class);
        Class::ALL.into_iter().flat_map(of_class).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_lists_round_trip() -> Result<(), String> {
        for class in Class::ALL {
            let usual = Fallback::of(class);
            assert_eq!(usual.to_string().parse::<Fallback>()?, usual);
        }
        let list: Fallback = "local, rack ,pause".parse()?;
        assert_eq!(list.hold(), Duration::from_secs(10));
        assert_eq!((list.rank(MachineRole::Rack), list.rank(MachineRole::Rented)), (Some(1), None));
        let list: Fallback = "local, rack, cloud:openai, cloud:own-2, pause:3".parse()?;
        let clouds: Vec<&str> = list.clouds().map(CloudName::as_str).collect();
        assert_eq!(clouds, ["openai", "own-2"]);
        assert_eq!(list.to_string().parse::<Fallback>()?, list);
        for bad in
            ["rak", "", "rack,", "pause:soon", "pause:-1", "rack:3", "local:1", "cloud", "cloud:", "cloud:A"]
        {
            assert!(bad.parse::<Fallback>().is_err(), "{bad}");
        }
        Ok(())
    }

    #[test]
    fn contradictory_fallback_lists_are_rejected() -> Result<(), String> {
        assert_eq!(Fallbacks::default().problems(), Vec::<String>::new());
        for (class, list, why) in [
            (Class::Batch, "pause", "has no machine"),
            (Class::Batch, "rack, rented, rack", "duplicate target"),
            (Class::Batch, "rack, pause, rented", "pause must be last"),
            (Class::Batch, "rack, pause:31", "at most 30 s"),
            (Class::Interactive, "rack, local", "local must come first, so"),
            (Class::Background, "rack, pause", "local must come first, so"),
            (Class::Batch, "rack, local, rented", "after all other machines"),
            (Class::Batch, "rack, cloud:a, rented", "clouds must come after"),
            (Class::Batch, "cloud:a, pause", "has no machine"),
            (Class::Batch, "rack, cloud:a, cloud:a", "duplicate target"),
            (Class::Interactive, "rack, cloud:a", "local must come first, so"),
        ] {
            let mut lists = Fallbacks::default();
            lists.set(class, list.parse()?);
            let problems = lists.problems();
            assert!(problems.len() == 1 && problems[0].contains(why), "{problems:?}");
        }
        let mut lists = Fallbacks::default();
        lists.set(Class::Batch, "local, rack".parse()?);
        assert_eq!(lists.problems(), Vec::<String>::new());
        Ok(())
    }
}
