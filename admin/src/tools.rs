//! The variables and arguments that point each coding agent at an endpoint: for `pomona launch`, invitations and
//! the manual.

pub mod claude;
pub mod codex;
pub mod opencode;
mod recipe;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;

use pomona_common::request::context_fit::{
    AGENT_FIRST_PROMPT_TOKENS, AGENT_WORKING_CONTEXT, agent_output_tokens,
};
use serde::Serialize;
use serde_json::{Map, Value};

pub use self::recipe::Recipe;
use crate::shell_word;

/// In the environment and not among the settings, which services are installed with.
pub const API_KEY_VARIABLE: &str = "POMONA_API_KEY";
/// The endpoint of `chat` and `launch` on a machine outside the cluster.
pub const URL_VARIABLE: &str = "POMONA_URL";
/// The file with that endpoint's root certificate.
pub const ROOT_VARIABLE: &str = "POMONA_CACERT";
/// Without any key the tools would send the user's own, or ask to log in.
pub const NO_KEY: &str = "none";
/// At Claude Code's `high`, or a template's own default, a first turn can think for minutes.
const REASONING_EFFORT: &str = "medium";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    Claude,
    Codex,
    OpenCode,
}

#[derive(Debug)]
pub struct Target {
    /// The endpoint's URL without `/v1`.
    pub origin: String,
    pub model: String,
    /// Tokens of prompt and answer together.
    pub context: u32,
    pub has_vision: bool,
}

/// A command line. It holds no key, so it may be printed.
#[derive(Debug, Serialize)]
pub struct Invocation {
    program: &'static str,
    pub arguments: Vec<String>,
    pub variables: BTreeMap<&'static str, String>,
    pub unset: &'static [&'static str],
    /// The variable that gets Pomona's API key.
    pub key_variable: &'static str,
    /// The file with the key for a shell that has none: the owner's secret, on a coordinator without a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<String>,
}

/// Reads a variable of the user's shell.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Tool {
    pub const ALL: [Self; 3] = [Self::Claude, Self::Codex, Self::OpenCode];

    pub fn title(self) -> &'static str {
        match self {
            Self::Claude => "Claude Code",
            Self::Codex => "Codex",
            Self::OpenCode => "OpenCode",
        }
    }

    pub fn program(self) -> &'static str {
        match self {
            Self::Claude => "claude",
            Self::Codex => "codex",
            Self::OpenCode => "opencode",
        }
    }

    /// The tool's package at npm.
    pub fn package(self) -> &'static str {
        match self {
            Self::Claude => "@anthropic-ai/claude-code",
            Self::Codex => "@openai/codex",
            Self::OpenCode => "opencode-ai",
        }
    }

    /// Size of its instructions and tools in an almost empty project.
    pub fn first_prompt_tokens(self) -> u32 {
        match self {
            Self::Claude => AGENT_FIRST_PROMPT_TOKENS,
            Self::Codex => 9_000,
            Self::OpenCode => 8_500,
        }
    }

    /// Context in which it can read some files before it shortens the conversation.
    pub fn working_context(self) -> u32 {
        match self {
            Self::Claude => AGENT_WORKING_CONTEXT,
            Self::Codex | Self::OpenCode => 32_000,
        }
    }

    pub fn context_warning(self, model: &str, context: u32) -> Option<String> {
        let (title, first, working) = (self.title(), self.first_prompt_tokens(), self.working_context());
        let outcome = if context > first {
            "so the conversation will be shortened often"
        } else {
            "so it will probably be refused"
        };
        (context < working).then(|| {
            format!(
                "{model} has a usable context of {context} tokens, and {title}'s first prompt takes about {first}, \
                 {outcome}. Use a model with {working} or more: `pomona models` shows their contexts."
            )
        })
    }

    /// Names a file of roots that it trusts besides the usual ones.
    pub fn root_variable(self) -> &'static str {
        match self {
            Self::Claude | Self::OpenCode => "NODE_EXTRA_CA_CERTS",
            Self::Codex => "CODEX_CA_CERTIFICATE",
        }
    }

    /// Why it would refuse the cluster's certificate at this URL: OpenCode cannot check the root's constraints on
    /// addresses.
    pub fn address_warning(self, origin: &str) -> Option<&'static str> {
        (self == Self::OpenCode && host_of(origin).parse::<IpAddr>().is_ok()).then_some(
            "OpenCode refuses the cluster's certificate at an address: replace the address by the machine's `.local` name.",
        )
    }

    /// How to go on with a conversation later. `start` is the command that takes the agent's arguments.
    pub fn resume_advice(self, start: &str) -> String {
        let (arguments, without) = match self {
            Self::Claude => ("--resume", "A plain `claude --resume` does not find it."),
            Self::Codex => ("resume", "A plain `codex resume` does not find it."),
            Self::OpenCode => ("--continue", "A plain `opencode --continue` does not find it."),
        };
        format!("To resume this conversation later, run `{start} {arguments}`. {without}")
    }

    /// Lines for a script that adapt its arguments, as `pomona launch` does with a user's.
    pub(crate) fn argument_lines(self, target: &Target) -> Vec<String> {
        match self {
            Self::Claude => claude::second_settings_lines(target),
            Self::Codex => codex::profile_lines(),
            Self::OpenCode => Vec::new(),
        }
    }

    /// Lines for a script that keep its conversations in `folder`. OpenCode's stay beside the user's, in another file.
    pub(crate) fn folder_lines(self, folder: &str) -> Vec<String> {
        match self {
            Self::Claude => claude::folder_lines(folder).into(),
            Self::Codex => codex::folder_lines(folder),
            Self::OpenCode => Vec::new(),
        }
    }

    /// The command line for a shell with these variables.
    ///
    /// # Errors
    /// The user's inline settings of OpenCode are not a JSON object.
    pub fn invocation(self, target: &Target, shell: Variables<'_>) -> serde_json::Result<Invocation> {
        let mut invocation = self.default_invocation(target);
        invocation.variables.extend(proxy_exceptions(host_of(&target.origin), shell));
        let own = shell(opencode::SETTINGS_VARIABLE)
            .filter(|text| self == Self::OpenCode && !text.trim().is_empty());
        if let Some(own) = own {
            let settings = opencode::settings(target, serde_json::from_str(&own)?);
            invocation.variables.insert(opencode::SETTINGS_VARIABLE, settings);
        }
        Ok(invocation)
    }

    /// The command line for a shell without settings of its own.
    pub fn default_invocation(self, target: &Target) -> Invocation {
        let mut invocation = Invocation {
            program: self.program(),
            arguments: Vec::new(),
            variables: BTreeMap::new(),
            unset: &[],
            key_variable: API_KEY_VARIABLE,
            key_file: None,
        };
        match self {
            Self::Claude => claude::configure(&mut invocation, target),
            Self::Codex => invocation.arguments = codex::arguments(target),
            Self::OpenCode => {
                invocation
                    .variables
                    .insert(opencode::SETTINGS_VARIABLE, opencode::settings(target, Map::new()));
                invocation.variables.insert(opencode::DATABASE.0, opencode::DATABASE.1.to_owned());
                invocation.unset = opencode::UNSET;
            }
        }
        invocation
    }

    /// The same settings as a file, for the manual. No file can keep Claude Code's conversations apart from the user's.
    pub fn recipe(self, target: &Target) -> Option<Recipe> {
        match self {
            Self::Claude => None,
            Self::Codex => Some(codex::recipe(target)),
            Self::OpenCode => Some(opencode::recipe(target)),
        }
    }
}

impl Target {
    fn output_tokens(&self) -> u32 {
        agent_output_tokens(self.context)
    }
}

impl Invocation {
    pub fn shell_line(&self) -> String {
        let mut words = vec!["env".to_owned()];
        words.extend(self.unset.iter().map(|name| format!("-u {name}")));
        words.extend(self.assignments());
        let default =
            self.key_file.as_ref().map_or(NO_KEY.to_owned(), |file| format!("$(cat {})", shell_word(file)));
        words.push(format!("{}=\"${{{API_KEY_VARIABLE}:-{default}}}\"", self.key_variable));
        words.push(format!("{}{}", self.program, self.shell_arguments()));
        words.join(" \\\n  ")
    }

    pub(crate) fn assignments(&self) -> Vec<String> {
        self.variables.iter().map(|(name, value)| format!("{name}={}", shell_word(value))).collect()
    }

    /// The arguments, each after a space.
    pub(crate) fn shell_arguments(&self) -> String {
        self.arguments.iter().map(|argument| format!(" {}", shell_word(argument))).collect::<String>()
    }
}

/// The lines that define the functions which keep the agents' conversations apart.
pub(crate) fn shell_functions() -> impl Iterator<Item = String> {
    let lines = [claude::FOLDER_SCRIPT, codex::FOLDER_SCRIPT, opencode::DATABASE_SCRIPT]
        .into_iter()
        .flat_map(str::lines);
    lines.filter(|line| !line.trim_start().starts_with('#')).map(str::to_owned)
}

/// The host of a URL as `NO_PROXY` has it, without brackets.
pub(crate) fn host_of(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    match rest.strip_prefix('[') {
        Some(address) => address.split(']').next(),
        None => rest.split([':', '/']).next(),
    }
    .unwrap_or_default()
}

/// A proxy would see the prompts, and reaches neither this machine's loopback nor its LAN. An agent's own files
/// may name a proxy that the shell does not have.
fn proxy_exceptions(host: &str, shell: Variables<'_>) -> BTreeMap<&'static str, String> {
    let set = |name: &str| shell(name).filter(|value| !value.is_empty());
    let hosts = match set("no_proxy").or_else(|| set("NO_PROXY")) {
        Some(hosts) if hosts == "*" => hosts,
        Some(hosts) => format!("{hosts},{host}"),
        None => host.to_owned(),
    };
    BTreeMap::from([("NO_PROXY", hosts.clone()), ("no_proxy", hosts)])
}

/// Objects are merged key by key, and any other value replaces the old one.
fn merge(old: &mut Value, new: Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in new {
                merge(old.entry(key).or_insert(Value::Null), value);
            }
        }
        (old, new) => *old = new,
    }
}
