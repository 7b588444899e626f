//! A model's policy as operators write it: nodes by name, and numbers or words for replicas and unloading.

use std::collections::BTreeSet;
use std::str::FromStr;

use pomona_common::MachineRole;
use pomona_decide::{Keep, Replicas};
use serde::{Deserialize, Serialize};

const REPLICAS_FORMS: &str = "replicas is a whole number or `everywhere`";
const KEEP_FORMS: &str = "keep is `always`, `while-there-is-room` or whole seconds";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub replicas: ReplicasSetting,
    /// Empty means all.
    pub pools: BTreeSet<MachineRole>,
    /// Names of nodes.
    pub pins: Vec<String>,
    pub spread: bool,
    pub keep: KeepSetting,
}

/// Absent fields stay as they are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyChange {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<ReplicasSetting>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pools: Option<BTreeSet<MachineRole>>,
    /// Nodes by name or id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pins: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spread: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<KeepSetting>,
}

/// A number, or `everywhere`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "NumberOrWord", into = "NumberOrWord")]
pub struct ReplicasSetting(pub Replicas);

/// Seconds, `always`, or `while-there-is-room`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "NumberOrWord", into = "NumberOrWord")]
pub struct KeepSetting(pub Keep);

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a whole number or a word")]
enum NumberOrWord {
    Number(u64),
    Word(String),
}

impl From<&str> for NumberOrWord {
    fn from(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Word(text.to_owned()), Self::Number)
    }
}

impl TryFrom<NumberOrWord> for ReplicasSetting {
    type Error = &'static str;

    fn try_from(value: NumberOrWord) -> Result<Self, Self::Error> {
        let replicas = match value {
            NumberOrWord::Number(count) => u32::try_from(count).ok().map(Replicas::Count),
            NumberOrWord::Word(word) => (word == "everywhere").then_some(Replicas::Everywhere),
        };
        replicas.map(Self).ok_or(REPLICAS_FORMS)
    }
}

impl From<ReplicasSetting> for NumberOrWord {
    fn from(setting: ReplicasSetting) -> Self {
        match setting.0 {
            Replicas::Everywhere => "everywhere".into(),
            Replicas::Count(count) => Self::Number(count.into()),
        }
    }
}

impl FromStr for ReplicasSetting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        NumberOrWord::from(text).try_into()
    }
}

impl TryFrom<NumberOrWord> for KeepSetting {
    type Error = &'static str;

    fn try_from(value: NumberOrWord) -> Result<Self, Self::Error> {
        match value {
            NumberOrWord::Number(seconds) => Ok(Self(Keep::Ttl(seconds))),
            NumberOrWord::Word(word) if word == "always" => Ok(Self(Keep::Always)),
            NumberOrWord::Word(word) if word == "while-there-is-room" => Ok(Self(Keep::WhileThereIsRoom)),
            NumberOrWord::Word(_) => Err(KEEP_FORMS),
        }
    }
}

impl From<KeepSetting> for NumberOrWord {
    fn from(setting: KeepSetting) -> Self {
        match setting.0 {
            Keep::WhileThereIsRoom => "while-there-is-room".into(),
            Keep::Always => "always".into(),
            Keep::Ttl(seconds) => Self::Number(seconds),
        }
    }
}

impl FromStr for KeepSetting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        NumberOrWord::from(text).try_into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changes_keep_the_json_of_0_3_0() {
        for sent in [
            json!({ "replicas": 2, "keep": 3600, "pools": ["rack"], "pins": ["mini"], "spread": true }),
            json!({ "replicas": "everywhere", "keep": "always" }),
            json!({ "keep": "while-there-is-room" }),
        ] {
            let change: PolicyChange = serde_json::from_value(sent.clone()).unwrap();
            assert_eq!(serde_json::to_value(change).unwrap(), sent);
        }
    }

    #[test]
    fn invalid_numbers_and_words_are_refused() {
        for replicas in [json!(-1), json!(1.5), json!(1u64 << 32), json!("many"), json!([1])] {
            let parsed = serde_json::from_value::<PolicyChange>(json!({ "replicas": replicas }));
            assert!(parsed.unwrap_err().to_string().contains("whole number"), "{replicas}");
        }
        assert_eq!("1h".parse::<KeepSetting>(), Err(KEEP_FORMS));
        assert_eq!("0".parse(), Ok(ReplicasSetting(Replicas::Count(0))));
    }
}
