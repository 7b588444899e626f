//! The setting `node.share`: when a machine works for other people.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::machine::conditions::Supply;

/// When other people's requests run on a machine, and its models are copied to theirs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Share {
    #[default]
    Always,
    Mains,
    Never,
}

impl Share {
    pub const KEY: &str = "node.share";

    /// A machine without a battery may report no supply.
    pub fn declines(self, supply: Option<Supply>) -> bool {
        match self {
            Self::Always => false,
            Self::Mains => supply == Some(Supply::Battery),
            Self::Never => true,
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Always => "always",
            Self::Mains => "mains",
            Self::Never => "never",
        }
    }
}

/// The people whom a machine serves now. Every rule that counts a node's answers, models or copies asks this.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Audience {
    #[default]
    Team,
    /// Only the clients on the machine of this node, whose owner declines all others.
    Owner(NodeId),
}

impl Audience {
    pub const fn of(node: NodeId, declines: bool) -> Self {
        if declines { Self::Owner(node) } else { Self::Team }
    }

    /// Whether it includes a client on the machine of the node `origin`; `None` stands for any other client.
    pub fn includes(self, origin: Option<NodeId>) -> bool {
        match self {
            Self::Team => true,
            Self::Owner(node) => origin == Some(node),
        }
    }

    /// Whether the team can count on the machine's answers and copies.
    pub fn is_team(self) -> bool {
        self.includes(None)
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Always, Self::Mains, Self::Never]
            .into_iter()
            .find(|share| share.as_str() == text)
            .ok_or_else(|| "expected always, mains or never".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mains_depends_on_the_supply() {
        let supplies = [None, Some(Supply::Mains), Some(Supply::Battery)];
        for (text, declines) in
            [("always", [false; 3]), ("mains", [false, false, true]), ("never", [true; 3])]
        {
            let share: Share = text.parse().unwrap();
            assert_eq!(supplies.map(|supply| share.declines(supply)), declines, "{text}");
        }
    }
}
