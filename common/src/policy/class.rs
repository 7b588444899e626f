//! The three classes of load, and how a request gets its class.

use std::fmt;
use std::ops::{Index, IndexMut};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// A person waits: editor completions, chat. Never delayed by a batch window.
    Interactive,
    /// Helpers of a person: after interactive, before batch.
    Background,
    /// Bulk: counted in tokens per second over all slots.
    Batch,
}

impl Class {
    /// Whether an answer that has this class for this reason counts as an editor's.
    pub fn is_editors(self, reason: ClassReason) -> bool {
        self == Self::Interactive && reason != ClassReason::Default
    }

    /// All classes, the most urgent first.
    pub const ALL: [Class; 3] = [Class::Interactive, Class::Background, Class::Batch];

    /// Lower-case name, as in headers, metrics and configuration.
    pub const fn as_str(self) -> &'static str {
        match self {
            Class::Interactive => "interactive",
            Class::Background => "background",
            Class::Batch => "batch",
        }
    }

    /// Longest wait without progress of a request of this class.
    pub const fn max_wait(self) -> Duration {
        match self {
            Self::Interactive | Self::Background => limits::MAX_WAIT,
            Self::Batch => limits::BATCH_MAX_WAIT,
        }
    }
}

/// One value for each class.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PerClass<T>([T; Class::ALL.len()]);

impl<T> PerClass<T> {
    pub fn from_fn(value: impl FnMut(Class) -> T) -> Self {
        Self(Class::ALL.map(value))
    }

    /// Values of all classes, the most urgent first.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter()
    }

    /// Values of a class and of the more urgent ones.
    pub fn up_to(&self, class: Class) -> &[T] {
        &self.0[..=class as usize]
    }
}

impl<T> Index<Class> for PerClass<T> {
    type Output = T;

    fn index(&self, class: Class) -> &T {
        &self.0[class as usize]
    }
}

impl<T> IndexMut<Class> for PerClass<T> {
    fn index_mut(&mut self, class: Class) -> &mut T {
        &mut self.0[class as usize]
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Class {
    type Err = UnknownClass;
    fn from_str(text: &str) -> Result<Self, UnknownClass> {
        Class::ALL
            .into_iter()
            .find(|class| class.as_str().eq_ignore_ascii_case(text))
            .ok_or_else(|| UnknownClass(text.chars().take(40).collect()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown class `{0}`: use interactive, background or batch")]
pub struct UnknownClass(String);

/// Why a request has its class; the text of `x-pomona-class-reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClassReason {
    /// Set by the header `x-pomona-class`.
    Header,
    /// Set by the body's `service_tier`.
    ServiceTier,
    /// The request gave no hint.
    Default,
    /// The node itself asks whether its engine still makes tokens.
    Canary,
    /// Set by the header `x-smg-priority`.
    Priority,
    /// The client program is known.
    Client,
    /// The end of the model's name.
    Alias,
    /// The API key gives all its requests this class.
    Key,
    /// The endpoint is for one class.
    Endpoint,
}

impl ClassReason {
    /// The reason as one word.
    pub const fn as_str(self) -> &'static str {
        match self {
            ClassReason::Header => "header",
            ClassReason::ServiceTier => "service_tier",
            ClassReason::Default => "default",
            ClassReason::Canary => "canary",
            ClassReason::Priority => "priority",
            ClassReason::Client => "client",
            ClassReason::Alias => "alias",
            ClassReason::Key => "key",
            ClassReason::Endpoint => "endpoint",
        }
    }
}

/// Parts of a request that may decide its class.
#[derive(Debug, Clone, Copy, Default)]
pub struct Hints<'a> {
    /// Class of the API key.
    pub key: Option<Class>,
    /// Value of the header `x-pomona-class`.
    pub class: Option<&'a str>,
    /// The header `x-smg-priority`, as the gateway SMG names priorities.
    pub priority: Option<&'a str>,
    /// Value of the body's `service_tier`.
    pub service_tier: Option<&'a str>,
    /// The class that the endpoint is for, as `/batch/v1`.
    pub endpoint: Option<Class>,
    /// The header `x-app`; Claude Code marks what it does in the background.
    pub app: Option<&'a str>,
    /// Value of the header `user-agent`.
    pub user_agent: Option<&'a str>,
    /// The class at the end of the model's name, see [`split_alias`].
    pub alias: Option<Class>,
}

/// Parts of the user agents of editors: a person waits.
const EDITOR_USER_AGENTS: [&str; 8] = [
    "Zed/",
    "Xcode/",
    "vscode",
    "Visual Studio Code",
    "GitHubCopilotChat",
    "JetBrains",
    "Continue/",
    "Cursor/",
];

/// Decides the class. The class of the API key comes first, then the most explicit hint: the header made for it, the
/// header of another gateway, the tier (`flex` is batch, `priority` interactive), the endpoint, the client program, the
/// model's name; else interactive. Unknown values are ignored except in our own header, so that no client breaks.
///
/// # Errors
/// The header `x-pomona-class` names no class.
pub fn classify(hints: Hints<'_>) -> Result<(Class, ClassReason), UnknownClass> {
    if let Some(class) = hints.key {
        return Ok((class, ClassReason::Key));
    }
    if let Some(text) = hints.class {
        return Ok((text.trim().parse()?, ClassReason::Header));
    }
    let priority = hints.priority.and_then(|text| match text.trim() {
        "system" | "interactive" => Some(Class::Interactive),
        "bulk" => Some(Class::Batch),
        _ => None,
    });
    let tier = hints.service_tier.and_then(|tier| match tier {
        "flex" => Some(Class::Batch),
        "priority" => Some(Class::Interactive),
        _ => None,
    });
    let is_editor = |agent: &str| EDITOR_USER_AGENTS.iter().any(|editor| agent.contains(editor));
    let client = match (hints.app, hints.user_agent) {
        (Some("cli-bg"), _) => Some(Class::Background),
        (_, Some(agent)) if is_editor(agent) => Some(Class::Interactive),
        _ => None,
    };
    let candidates = [
        (priority, ClassReason::Priority),
        (tier, ClassReason::ServiceTier),
        (hints.endpoint, ClassReason::Endpoint),
        (client, ClassReason::Client),
        (hints.alias, ClassReason::Alias),
    ];
    let first = candidates.into_iter().find_map(|(class, reason)| Some((class?, reason)));
    Ok(first.unwrap_or((Class::Interactive, ClassReason::Default)))
}

/// A model's name with a class at its end, such as `org/model:batch`: the name, and the class.
pub fn split_alias(name: &str) -> Option<(&str, Class)> {
    let (model, class) = name.rsplit_once(':')?;
    let known = Class::ALL.into_iter().find(|known| known.as_str() == class)?;
    (!model.is_empty()).then_some((model, known))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Everything at once; each test takes some of it away.
    const ALL: Hints<'_> = Hints {
        key: Some(Class::Background),
        class: Some("batch"),
        priority: Some("interactive"),
        service_tier: Some("flex"),
        endpoint: Some(Class::Interactive),
        app: Some("cli-bg"),
        user_agent: Some("Zed/0.2"),
        alias: Some(Class::Batch),
    };

    #[test]
    fn the_most_explicit_hint_wins() {
        let mut hints = ALL;
        assert_eq!(classify(hints), Ok((Class::Background, ClassReason::Key)));
        hints.key = None;
        assert_eq!(classify(hints), Ok((Class::Batch, ClassReason::Header)));
        hints.class = None;
        assert_eq!(classify(hints), Ok((Class::Interactive, ClassReason::Priority)));
        hints.priority = Some("default");
        assert_eq!(classify(hints), Ok((Class::Batch, ClassReason::ServiceTier)));
        hints.service_tier = Some("auto");
        assert_eq!(classify(hints), Ok((Class::Interactive, ClassReason::Endpoint)));
        hints.endpoint = None;
        assert_eq!(classify(hints), Ok((Class::Background, ClassReason::Client)));
        hints.app = Some("cli");
        assert_eq!(classify(hints), Ok((Class::Interactive, ClassReason::Client)));
        hints.user_agent = Some("OpenAI/Python 1.99");
        assert_eq!(classify(hints), Ok((Class::Batch, ClassReason::Alias)));
        hints.alias = None;
        assert_eq!(classify(hints), Ok((Class::Interactive, ClassReason::Default)));
    }

    #[test]
    fn editors_are_classified_interactive() {
        for agent in [
            "Zed/0.198.3 (macos; aarch64)",
            "Xcode/24000 CFNetwork/3826",
            "vscode-copilot/1.104",
            "Visual Studio Code/1.104.0",
            "GitHubCopilotChat/0.31.2",
            "JetBrains-AI/2026.1",
            "Continue/1.2.0",
            "Cursor/1.6.45",
        ] {
            let hints = Hints { user_agent: Some(agent), alias: Some(Class::Batch), ..Hints::default() };
            assert_eq!(classify(hints), Ok((Class::Interactive, ClassReason::Client)), "{agent}");
        }
    }

    #[test]
    fn only_the_pomona_header_is_parsed_strictly() {
        let class = |hints| classify(hints).map(|(class, _)| class);
        let tier = |tier| Hints { service_tier: Some(tier), ..Hints::default() };
        assert_eq!(class(tier("priority")), Ok(Class::Interactive));
        assert_eq!(class(tier("no-such-tier")), Ok(Class::Interactive));
        let priority = |priority| Hints { priority: Some(priority), ..Hints::default() };
        assert_eq!(class(priority("bulk")), Ok(Class::Batch));
        assert_eq!(class(priority("urgent")), Ok(Class::Interactive));
        let header = Hints { class: Some("urgent"), ..Hints::default() };
        assert!(class(header).is_err());
    }

    #[test]
    fn class_suffix_is_distinguished_from_a_model_tag() {
        assert_eq!(split_alias("org/m:batch"), Some(("org/m", Class::Batch)));
        assert_eq!(split_alias("llama3:8b:background"), Some(("llama3:8b", Class::Background)));
        for plain in ["llama3:8b", "m", ":batch", "m:Batch", ""] {
            assert_eq!(split_alias(plain), None, "{plain}");
        }
    }
}
