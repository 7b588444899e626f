//! The variables and arguments that point each coding agent at an endpoint: for `pomona launch`, invitations and
//! the manual.

use std::collections::BTreeMap;
use std::net::IpAddr;

use pomona_common::ModelTask;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::shell_word;

/// In the environment and not among the settings, which services are installed with.
pub const API_KEY_VARIABLE: &str = "POMONA_API_KEY";
/// The endpoint of `chat` and `launch` on a machine outside the cluster.
pub const URL_VARIABLE: &str = "POMONA_URL";
/// The file with that endpoint's root certificate.
pub const ROOT_VARIABLE: &str = "POMONA_CACERT";
/// Without any key the tools would send the user's own, or ask to log in.
pub const NO_KEY: &str = "none";
/// What Claude Code and OpenCode ask for by default.
const MAX_OUTPUT_TOKENS: u32 = 32_000;
/// At Claude Code's `high`, or a template's own default, a first turn can think for minutes.
const REASONING_EFFORT: &str = "medium";
/// Claude Code drops a stream after ten minutes of pings, and a cold prefill can take longer.
const CLAUDE_STREAM_IDLE_TIMEOUT_MS: u32 = 3_600_000;
/// Makes Claude Code ignore the address, keys and models in files of settings.
pub const CLAUDE_MANAGED: &str = "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST";
pub const OPENCODE_SETTINGS: &str = "OPENCODE_CONFIG_CONTENT";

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

    /// Its name at npm.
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
            Self::Claude => 13_000,
            Self::Codex => 9_000,
            Self::OpenCode => 8_500,
        }
    }

    /// Context in which it can read some files before it shortens the conversation.
    pub fn working_context(self) -> u32 {
        match self {
            // It keeps 13,000 tokens free beside those of the answer.
            Self::Claude => 48_000,
            Self::Codex | Self::OpenCode => 32_000,
        }
    }

    pub fn context_warning(self, model: &str, context: u32) -> Option<String> {
        let (title, first, working) = (self.title(), self.first_prompt_tokens(), self.working_context());
        let outcome = match context > first {
            true => "so the conversation will be shortened often",
            false => "so it will probably be refused",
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

    /// The command line for a shell with these variables.
    ///
    /// # Errors
    /// The user's inline settings of OpenCode are not a JSON object.
    pub fn invocation(self, target: &Target, shell: Variables<'_>) -> serde_json::Result<Invocation> {
        let mut invocation = self.default_invocation(target);
        invocation.variables.extend(proxy_exceptions(host_of(&target.origin), shell));
        let own = shell(OPENCODE_SETTINGS).filter(|text| self == Self::OpenCode && !text.trim().is_empty());
        if let Some(own) = own {
            let settings = opencode_settings(target, serde_json::from_str(&own)?);
            invocation.variables.insert(OPENCODE_SETTINGS, settings);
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
        };
        match self {
            Self::Claude => configure_claude(&mut invocation, target),
            Self::Codex => invocation.arguments = codex_arguments(target),
            Self::OpenCode => {
                invocation.variables.insert(OPENCODE_SETTINGS, opencode_settings(target, Map::new()));
            }
        }
        invocation
    }
}

impl Target {
    /// The tools keep this much of the context free for an answer.
    fn output_tokens(&self) -> u32 {
        (self.context / 8).clamp(1, MAX_OUTPUT_TOKENS)
    }
}

impl Invocation {
    pub fn shell_line(&self) -> String {
        let mut words = vec!["env".to_owned()];
        words.extend(self.unset.iter().map(|name| format!("-u {name}")));
        words.extend(self.assignments());
        words.push(format!("{}=\"${{{API_KEY_VARIABLE}:-{NO_KEY}}}\"", self.key_variable));
        words.push(format!("{}{}", self.program, self.shell_arguments()));
        words.join(" \\\n  ")
    }

    pub(crate) fn assignments(&self) -> Vec<String> {
        self.variables.iter().map(|(name, value)| format!("{name}={}", shell_word(value))).collect()
    }

    /// The arguments, each after a space.
    pub(crate) fn shell_arguments(&self) -> String {
        String::from_iter(self.arguments.iter().map(|argument| format!(" {}", shell_word(argument))))
    }
}

/// An adopted server does not say what its models are for, so their names decide.
pub fn is_chat_model(name: &str, task: Option<ModelTask>) -> bool {
    match task {
        Some(task) => task.is_chat(),
        None => !["embed", "rerank"].iter().any(|word| name.to_lowercase().contains(*word)),
    }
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

fn configure_claude(invocation: &mut Invocation, target: &Target) {
    let variables = &mut invocation.variables;
    variables.extend(CLAUDE_MODELS.map(|name| (name, target.model.clone())));
    variables.insert("ANTHROPIC_BASE_URL", target.origin.clone());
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
    let (model, url) = (json!(target.model), json!(format!("{}/v1", target.origin)));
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
fn opencode_settings(target: &Target, mut settings: Map<String, Value>) -> String {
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
        "options": { "baseURL": format!("{}/v1", target.origin), "apiKey": format!("{{env:{API_KEY_VARIABLE}}}") },
        "models": { (target.model.as_str()): model },
    });
    settings.insert("provider".into(), json!({ "pomona": provider }));
    for field in ["model", "small_model"] {
        settings.insert(field.into(), json!(format!("pomona/{}", target.model)));
    }
    Value::Object(settings).to_string()
}

/// A proxy would see the prompts, and reaches neither this machine's loopback nor its LAN.
fn proxy_exceptions(host: &str, shell: Variables<'_>) -> BTreeMap<&'static str, String> {
    let set = |name: &str| shell(name).filter(|value| !value.is_empty());
    let proxies = ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"];
    if !proxies.into_iter().any(|name| set(name).or_else(|| set(&name.to_lowercase())).is_some()) {
        return BTreeMap::new();
    }
    let hosts = match set("no_proxy").or_else(|| set("NO_PROXY")) {
        Some(hosts) if hosts == "*" => hosts,
        Some(hosts) => format!("{hosts},{host}"),
        None => host.to_owned(),
    };
    BTreeMap::from([("NO_PROXY", hosts.clone()), ("no_proxy", hosts)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> Target {
        Target {
            origin: "http://127.0.0.1:7710".into(),
            model: "org/coder".into(),
            context: 40_000,
            has_vision: false,
        }
    }

    fn invocation(tool: Tool, shell: &[(&str, &str)]) -> serde_json::Result<Invocation> {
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
        assert_eq!(
            ["https://[fd00::1]:7711", "https://a.example/b:c"].map(host_of),
            ["fd00::1", "a.example"]
        );
    }

    #[test]
    fn opencode_is_offered_images_only_for_a_model_that_sees() {
        for (has_vision, inputs) in [(true, json!(["text", "image"])), (false, Value::Null)] {
            let made = opencode_settings(&Target { has_vision, ..target() }, Map::new());
            let settings: Value = serde_json::from_str(&made).unwrap();
            let model = &settings["provider"]["pomona"]["models"]["org/coder"];
            assert_eq!(model["modalities"]["input"], inputs);
        }
    }

    #[test]
    fn only_opencode_needs_a_name_in_the_url() {
        let warns = |origin| Tool::ALL.map(|tool| tool.address_warning(origin).is_some());
        assert_eq!(warns("https://[fd00::1]:7711"), [false, false, true]);
        assert_eq!(warns("https://desk.local:7711"), [false; 3]);
    }

    #[test]
    fn no_agent_fits_the_first_model() {
        for tool in Tool::ALL {
            assert!(tool.context_warning("m", 8192).unwrap().contains("refused"), "{tool:?}");
        }
    }

    #[test]
    fn short_contexts_get_a_warning() {
        let warning = |context| Tool::Claude.context_warning("m", context);
        assert!(warning(8192).unwrap().contains("refused"));
        assert!(warning(32_768).unwrap().contains("shortened"));
        assert_eq!(warning(65_536), None);
    }
}
