//! The two parts of Pomona that a machine can run.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Part {
    Coordinator,
    Node,
}

impl Part {
    /// In the order in which they start.
    pub(crate) const ALL: [Self; 2] = [Self::Coordinator, Self::Node];

    /// Its subcommand, which also names its service, its log and its published settings.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Node => "node",
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An update's journal is read by other versions.
    #[test]
    fn json_has_the_names_of_the_subcommands() {
        assert_eq!(serde_json::to_string(&Part::ALL).unwrap(), r#"["coordinator","node"]"#);
        assert_eq!(Part::ALL.map(Part::name), ["coordinator", "node"]);
    }
}
