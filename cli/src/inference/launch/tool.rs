//! The variables and arguments that point each coding agent at an endpoint.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::Context;
use pomona_admin::shell_quoted;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::arguments::Tool;

pub(super) const API_KEY_VARIABLE: &str = "POMONA_API_KEY";
/// Without any key the tools would send the user's own, or ask to log in.
pub(super) const NO_KEY: &str = "none";
/// What Claude Code and OpenCode ask for by default.
const MAX_OUTPUT_TOKENS: u32 = 32_000;
/// At Claude Code's `high`, or a template's own default, a first turn can think for minutes.
const REASONING_EFFORT: &str = "medium";
/// Claude Code drops a stream after ten minutes of pings, and a cold prefill can take longer.
const CLAUDE_STREAM_IDLE_TIMEOUT_MS: u32 = 3_600_000;
/// Makes Claude Code ignore the address, keys and models in files of settings.
pub(super) const CLAUDE_MANAGED: &str = "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST";
pub(super) const OPENCODE_SETTINGS: &str = "OPENCODE_CONFIG_CONTENT";

/// Claude Code asks for these by task; each would otherwise name one of Anthropic's models.
const CLAUDE_MODELS: [&str; 7] = [
    "ANTHROPIC_MODEL",
    "ANTHROPIC_DEFAULT_FABLE_MODEL",
    "ANTHROPIC_DEFAULT_OPUS_MODEL",
    "ANTHROPIC_DEFAULT_SONNET_MODEL",
    "ANTHROPIC_DEFAULT_HAIKU_MODEL",
    "ANTHROPIC_SMALL_FAST_MODEL",
    "CLAUDE_CODE_SUBAGENT_MODEL",
];
/// The user's credentials, and switches that send requests elsewhere.
const CLAUDE_UNSET: &[&str] = &[
    "ANTHROPIC_API_KEY",
    "ANTHROPIC_CUSTOM_HEADERS",
    "ANTHROPIC_UNIX_SOCKET",
    "CLAUDE_CODE_OAUTH_TOKEN",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_GATEWAY",
    "CLAUDE_CODE_USE_VERTEX",
];

pub(super) struct Target {
    pub(super) address: SocketAddr,
    pub(super) model: String,
    /// Tokens of prompt and answer together.
    pub(super) context: u32,
    pub(super) has_vision: bool,
}

/// A command line. It holds no key, so it may be printed.
#[derive(Debug, Serialize)]
pub(super) struct Invocation {
    program: &'static str,
    pub(super) arguments: Vec<String>,
    pub(super) variables: BTreeMap<&'static str, String>,
    pub(super) unset: &'static [&'static str],
    /// The variable that gets Pomona's API key.
    pub(super) key_variable: &'static str,
}

/// Reads a variable of the user's shell.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Tool {
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Claude => "Claude Code",
            Self::Codex => "Codex",
            Self::OpenCode => "OpenCode",
        }
    }

    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Claude => "claude",
            Self::Codex => "codex",
            Self::OpenCode => "opencode",
        }
    }

    /// Its name at npm.
    pub(super) fn package(self) -> &'static str {
        match self {
            Self::Claude => "@anthropic-ai/claude-code",
            Self::Codex => "@openai/codex",
            Self::OpenCode => "opencode-ai",
        }
    }

    /// Size of its instructions and tools in an almost empty project.
    pub(super) fn first_prompt_tokens(self) -> u32 {
        match self {
            Self::Claude => 13_000,
            Self::Codex => 9_000,
            Self::OpenCode => 8_500,
        }
    }

    /// Context in which it can read some files before it shortens the conversation.
    pub(super) fn working_context(self) -> u32 {
        match self {
            // It keeps 13,000 tokens free beside those of the answer.
            Self::Claude => 48_000,
            Self::Codex | Self::OpenCode => 32_000,
        }
    }

    pub(super) fn invocation(self, target: &Target, shell: Variables<'_>) -> anyhow::Result<Invocation> {
        let mut invocation = Invocation {
            program: self.program(),
            arguments: Vec::new(),
            variables: proxy_exceptions(target.address, shell),
            unset: &[],
            key_variable: API_KEY_VARIABLE,
        };
        match self {
            Self::Claude => configure_claude(&mut invocation, target),
            Self::Codex => invocation.arguments = codex_arguments(target),
            Self::OpenCode => {
                let settings = opencode_settings(target, shell(OPENCODE_SETTINGS).as_deref())?;
                invocation.variables.insert(OPENCODE_SETTINGS, settings);
            }
        }
        Ok(invocation)
    }
}

impl Target {
    pub(super) fn root(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The tools keep this much of the context free for an answer.
    fn output_tokens(&self) -> u32 {
        (self.context / 8).clamp(1, MAX_OUTPUT_TOKENS)
    }
}

impl Invocation {
    pub(super) fn shell_line(&self) -> String {
        let mut words = vec!["env".to_owned()];
        words.extend(self.unset.iter().map(|name| format!("-u {name}")));
        words.extend(self.variables.iter().map(|(name, value)| format!("{name}={}", quoted(value))));
        words.push(format!("{}=\"${{{API_KEY_VARIABLE}:-{NO_KEY}}}\"", self.key_variable));
        let arguments = self.arguments.iter().map(|argument| format!(" {}", quoted(argument)));
        words.push(format!("{}{}", self.program, String::from_iter(arguments)));
        words.join(" \\\n  ")
    }
}

fn configure_claude(invocation: &mut Invocation, target: &Target) {
    let variables = &mut invocation.variables;
    variables.extend(CLAUDE_MODELS.map(|name| (name, target.model.clone())));
    variables.insert("ANTHROPIC_BASE_URL", target.root());
    variables.insert(CLAUDE_MANAGED, "1".into());
    variables.insert("CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC", "1".into());
    invocation.arguments = vec!["--settings".into(), claude_settings(target).to_string()];
    invocation.unset = CLAUDE_UNSET;
    invocation.key_variable = "ANTHROPIC_AUTH_TOKEN";
}

/// The settings that have to override the user's settings.json, which variables do not.
fn claude_settings(target: &Target) -> Value {
    json!({
        "env": {
            "CLAUDE_CODE_MAX_CONTEXT_TOKENS": target.context.to_string(),
            "CLAUDE_CODE_MAX_OUTPUT_TOKENS": target.output_tokens().to_string(),
            "CLAUDE_STREAM_IDLE_TIMEOUT_MS": CLAUDE_STREAM_IDLE_TIMEOUT_MS.to_string(),
            // The request for a title ignores `effortLevel`, and would think at `high` beside the first turn.
            "CLAUDE_CODE_DISABLE_TERMINAL_TITLE": "1",
        },
        "effortLevel": REASONING_EFFORT,
        "permissions": {
            // Auto mode has the model judge each command in a prompt of 31,000 tokens, and waits 60 s for that.
            "disableAutoMode": "disable",
            // Only Anthropic's servers search.
            "deny": ["WebSearch"],
        },
    })
}

/// The provider is not called `pomona`: Codex would merge it with one of that name in config.toml, and send its key.
fn codex_arguments(target: &Target) -> Vec<String> {
    // JSON's strings are valid TOML.
    let (model, url) = (json!(target.model), json!(format!("{}/v1", target.root())));
    let provider =
        format!(r#"{{name="Pomona",base_url={url},wire_api="responses",env_key="{API_KEY_VARIABLE}"}}"#);
    let longest_prompt = target.context.saturating_sub(target.output_tokens());
    let overrides = [
        format!("model={model}"),
        r#"model_provider="pomona-launch""#.to_owned(),
        format!("model_providers.pomona-launch={provider}"),
        format!("model_reasoning_effort={}", json!(REASONING_EFFORT)),
        // Only OpenAI's servers search.
        r#"web_search="disabled""#.to_owned(),
        format!("model_context_window={}", target.context),
        format!("model_auto_compact_token_limit={longest_prompt}"),
    ];
    overrides.into_iter().flat_map(|setting| ["-c".to_owned(), setting]).collect()
}

/// Keeps the user's other inline settings, which may restrict permissions.
fn opencode_settings(target: &Target, own: Option<&str>) -> anyhow::Result<String> {
    let own = own.filter(|text| !text.trim().is_empty()).unwrap_or("{}");
    let mut settings: Map<String, Value> = serde_json::from_str(own)
        .with_context(|| format!("{OPENCODE_SETTINGS} is not a JSON object: correct or unset it"))?;
    let limit = json!({ "context": target.context, "output": target.output_tokens() });
    let mut model = json!({ "limit": limit, "options": { "reasoningEffort": REASONING_EFFORT } });
    // Otherwise it replaces images with an error text. The other tools send them to any model.
    if target.has_vision {
        model["attachment"] = json!(true);
        model["modalities"] = json!({ "input": ["text", "image"], "output": ["text"] });
    }
    let provider = json!({
        "npm": "@ai-sdk/openai-compatible",
        "name": "Pomona",
        "options": { "baseURL": format!("{}/v1", target.root()), "apiKey": format!("{{env:{API_KEY_VARIABLE}}}") },
        "models": { (target.model.as_str()): model },
    });
    settings.insert("provider".into(), json!({ "pomona": provider }));
    for field in ["model", "small_model"] {
        settings.insert(field.into(), json!(format!("pomona/{}", target.model)));
    }
    Ok(Value::Object(settings).to_string())
}

/// A proxy would see the prompts, and cannot reach this machine's loopback.
fn proxy_exceptions(address: SocketAddr, shell: Variables<'_>) -> BTreeMap<&'static str, String> {
    let set = |name: &str| shell(name).filter(|value| !value.is_empty());
    let proxies = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"];
    if !proxies.into_iter().any(|name| set(name).or_else(|| set(&name.to_lowercase())).is_some()) {
        return BTreeMap::new();
    }
    let hosts = match set("no_proxy").or_else(|| set("NO_PROXY")) {
        Some(hosts) if hosts == "*" => hosts,
        Some(hosts) => format!("{hosts},{}", address.ip()),
        None => address.ip().to_string(),
    };
    BTreeMap::from([("NO_PROXY", hosts.clone()), ("no_proxy", hosts)])
}

/// Unlike `shell_word`, keeps an empty value visible.
fn quoted(word: &str) -> String {
    let is_plain = !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:".contains(c));
    if is_plain { word.to_owned() } else { shell_quoted(word) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> Target {
        Target {
            address: "127.0.0.1:7710".parse().unwrap(),
            model: "org/coder".into(),
            context: 40_000,
            has_vision: false,
        }
    }

    fn invocation(tool: Tool, shell: &[(&str, &str)]) -> anyhow::Result<Invocation> {
        tool.invocation(&target(), &|name| {
            let found = shell.iter().find(|(own, _)| *own == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn claude_and_codex_get_the_context_with_room_for_an_answer() {
        let claude = invocation(Tool::Claude, &[]).unwrap();
        let settings: Value = serde_json::from_str(&claude.arguments[1]).unwrap();
        assert_eq!(settings["env"]["CLAUDE_CODE_MAX_CONTEXT_TOKENS"], "40000");
        assert_eq!(settings["env"]["CLAUDE_CODE_MAX_OUTPUT_TOKENS"], "5000");
        let codex = invocation(Tool::Codex, &[]).unwrap().arguments.join(" ");
        assert!(codex.starts_with(r#"-c model="org/coder" -c"#), "{codex}");
        assert!(codex.ends_with("window=40000 -c model_auto_compact_token_limit=35000"), "{codex}");
    }

    #[test]
    fn claude_asks_before_commands_searches_nothing_and_waits_for_a_long_prefill() {
        let claude = invocation(Tool::Claude, &[]).unwrap();
        let settings: Value = serde_json::from_str(&claude.arguments[1]).unwrap();
        assert_eq!(settings["permissions"], json!({ "disableAutoMode": "disable", "deny": ["WebSearch"] }));
        assert_eq!(settings["env"]["CLAUDE_STREAM_IDLE_TIMEOUT_MS"], "3600000");
    }

    #[test]
    fn every_tool_asks_for_a_medium_effort() {
        for (tool, setting) in [
            (Tool::Claude, r#""effortLevel":"medium""#),
            (Tool::Codex, r#"model_reasoning_effort="medium""#),
            (Tool::OpenCode, r#""options":{"reasoningEffort":"medium"}"#),
        ] {
            let line = invocation(tool, &[]).unwrap().shell_line();
            assert!(line.contains(setting), "{line}");
        }
    }

    #[test]
    fn opencode_keeps_other_inline_settings() {
        let own = r#"{"model":"theirs","permission":{"bash":"deny"}}"#;
        let made = invocation(Tool::OpenCode, &[(OPENCODE_SETTINGS, own)]).unwrap();
        let settings: Value = serde_json::from_str(&made.variables[OPENCODE_SETTINGS]).unwrap();
        assert_eq!(settings["model"], "pomona/org/coder");
        assert_eq!(settings["permission"]["bash"], "deny");
        let limit = &settings["provider"]["pomona"]["models"]["org/coder"]["limit"];
        assert_eq!(*limit, json!({ "context": 40_000, "output": 5000 }));
        assert!(invocation(Tool::OpenCode, &[(OPENCODE_SETTINGS, "[")]).is_err());
    }

    #[test]
    fn the_endpoint_bypasses_a_proxy() {
        let shell = [("https_proxy", "http://proxy.example"), ("NO_PROXY", "a.example")];
        let variables = invocation(Tool::Codex, &shell).unwrap().variables;
        assert_eq!(variables["no_proxy"], "a.example,127.0.0.1");
        assert!(invocation(Tool::Codex, &[]).unwrap().variables.is_empty());
    }

    #[test]
    fn opencode_is_offered_images_only_for_a_model_that_sees() {
        for (has_vision, inputs) in [(true, json!(["text", "image"])), (false, Value::Null)] {
            let made = opencode_settings(&Target { has_vision, ..target() }, None).unwrap();
            let settings: Value = serde_json::from_str(&made).unwrap();
            let model = &settings["provider"]["pomona"]["models"]["org/coder"];
            assert_eq!(model["modalities"]["input"], inputs);
        }
    }
}
