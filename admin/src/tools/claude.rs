//! The settings of Claude Code.

use pomona_common::FALLBACK_MODEL_HEADER;
use serde_json::{Value, json};

use super::{Invocation, REASONING_EFFORT, Target, merge};

/// Claude Code drops a stream after ten minutes of pings, and a cold prefill can take longer.
const STREAM_IDLE_TIMEOUT_MS: u32 = 3_600_000;
/// Makes Claude Code ignore the address, keys and models in files of settings, managed ones included.
const MANAGED_BY_HOST: &str = "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST";
const KEY_VARIABLE: &str = "ANTHROPIC_AUTH_TOKEN";
/// Only its last occurrence counts.
pub const SETTINGS_FLAG: &str = "--settings";
/// Names the folder with Claude Code's settings and conversations.
pub const FOLDER_VARIABLE: &str = "CLAUDE_CONFIG_DIR";
/// Names the folder whose logins count, such as those of MCP servers. Empty stands for the usual one.
pub const LOGINS_VARIABLE: &str = "CLAUDE_SECURESTORAGE_CONFIG_DIR";
/// Claude Code records the paths of installed plugins in the user's files, so they must not lead through our folder.
pub const PLUGINS_VARIABLE: &str = "CLAUDE_CODE_PLUGIN_CACHE_DIR";
/// Defines the shell function `claude_folder FOLDER ARGUMENTS`, which `launch` and invitations share.
pub const FOLDER_SCRIPT: &str = include_str!("claude_folder.sh");
/// Room for the list of skills. Claude Code's own take 6,600 characters, and a user's lose their descriptions first.
const SKILL_LIST_CHARS: u32 = 20_000;

/// Claude Code asks for these by task; each would otherwise name one of Anthropic's models.
const MODELS: [&str; 7] = [
    "ANTHROPIC_MODEL",
    "ANTHROPIC_DEFAULT_FABLE_MODEL",
    "ANTHROPIC_DEFAULT_OPUS_MODEL",
    "ANTHROPIC_DEFAULT_SONNET_MODEL",
    "ANTHROPIC_DEFAULT_HAIKU_MODEL",
    "ANTHROPIC_SMALL_FAST_MODEL",
    "CLAUDE_CODE_SUBAGENT_MODEL",
];
/// The user's credentials, and switches that send requests elsewhere. `tests/agent_day/switches.py` compares the
/// switches with those of the installed program.
const UNSET: &[&str] = &[
    "ANTHROPIC_API_KEY",
    "ANTHROPIC_UNIX_SOCKET",
    "CLAUDE_CODE_OAUTH_TOKEN",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_ANTHROPIC_GOOGLE_CLOUD",
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_GATEWAY",
    "CLAUDE_CODE_USE_GATEWAY_AUTH",
    "CLAUDE_CODE_USE_MANTLE",
    "CLAUDE_CODE_USE_VERTEX",
];

pub(super) fn configure(invocation: &mut Invocation, target: &Target) {
    invocation.variables.extend(variables(target));
    invocation.variables.insert(MANAGED_BY_HOST, "1".into());
    invocation.arguments = vec![SETTINGS_FLAG.into(), settings(target).to_string()];
    invocation.unset = UNSET;
    invocation.key_variable = KEY_VARIABLE;
}

/// Removes each `--settings` from a user's arguments, and returns the value that Claude Code would take.
pub fn take_settings(arguments: &mut Vec<String>) -> Option<String> {
    let (mut words, mut value) = (std::mem::take(arguments).into_iter(), None);
    while let Some(word) = words.next() {
        if word == "--" {
            arguments.extend([word].into_iter().chain(words.by_ref()));
        } else if word == SETTINGS_FLAG && words.len() > 0 {
            value = words.next();
        } else if let Some(joined) = word.strip_prefix(SETTINGS_FLAG).and_then(|rest| rest.strip_prefix('='))
        {
            value = Some(joined.to_owned());
        } else {
            arguments.push(word);
        }
    }
    value
}

/// Pomona's settings with the user's on top. Rules for paths that begin with one slash start at their file's `folder`,
/// so they are made absolute.
pub fn with_users_settings(target: &Target, mut users: Value, folder: &str) -> Value {
    for list in ["allow", "ask", "deny"] {
        let rules = users.pointer_mut(&format!("/permissions/{list}")).and_then(Value::as_array_mut);
        for rule in rules.into_iter().flatten() {
            if let Some((tool @ ("Read" | "Edit" | "Write"), path)) =
                rule.as_str().and_then(|rule| rule.split_once("(/"))
                && !path.starts_with('/')
            {
                *rule = format!("{tool}(/{}/{path}", folder.trim_end_matches('/')).into();
            }
        }
    }

    let mut merged = settings(target);
    let denied = merged["permissions"]["deny"].as_array().cloned().unwrap_or_default();
    merge(&mut merged, users);
    if let Some(Value::Array(rules)) = merged.pointer_mut("/permissions/deny") {
        let missing: Vec<_> = denied.into_iter().filter(|rule| !rules.contains(rule)).collect();
        rules.extend(missing);
    }
    merged
}

/// The lines that give Claude Code a folder of its own, in a script that exports its variables.
pub(super) fn folder_lines(folder: &str) -> [String; 3] {
    [
        format!("claude_folder {folder} \"$@\" || exit"),
        format!("{PLUGINS_VARIABLE}=${{{PLUGINS_VARIABLE}:-${{{FOLDER_VARIABLE}:-$HOME/.claude}}/plugins}}"),
        format!("{LOGINS_VARIABLE}=${{{LOGINS_VARIABLE}-${FOLDER_VARIABLE}}} {FOLDER_VARIABLE}={folder}"),
    ]
}

/// A script cannot merge JSON, so beside a user's own settings it passes on those of Pomona that are variables.
pub(super) fn second_settings_lines(target: &Target) -> Vec<String> {
    let settings = settings(target);
    let variables = settings["env"].as_object().into_iter().flatten();
    let variables: Vec<_> = variables.map(|(name, value)| format!("{name}={value}")).collect();
    vec![
        format!("case \" $* \" in *\" {SETTINGS_FLAG}\"*)"),
        format!("  {}", variables.join(" ")),
        "  echo 'warning: your --settings replace the effort and the permissions that Pomona sets.' >&2"
            .to_owned(),
        "esac".to_owned(),
    ]
}

fn variables(target: &Target) -> Vec<(&'static str, String)> {
    let mut variables = vec![("ANTHROPIC_BASE_URL", target.origin.clone())];
    variables.extend(MODELS.map(|name| (name, target.model.clone())));
    variables.extend([
        // A subagent's file would outrank the model above.
        ("CLAUDE_CODE_SUBAGENT_MODEL_FORCE", "1".to_owned()),
        // Skills and hooks may still name a vendor's model. This also replaces the user's own headers.
        ("ANTHROPIC_CUSTOM_HEADERS", format!("{FALLBACK_MODEL_HEADER}: {}", target.model)),
        ("CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC", "1".to_owned()),
        // The agent view moves the session to a background service, which lacks these variables.
        ("CLAUDE_CODE_DISABLE_AGENT_VIEW", "1".to_owned()),
    ]);
    variables
}

/// Claude Code counts three characters a token, and drops all these settings for a share of 0 or above 1.
fn skill_list_share(context: u32) -> f64 {
    let percent = (100 * SKILL_LIST_CHARS / 3).div_ceil(context.max(1));
    f64::from(percent.min(100)) / 100.0
}

/// The settings that have to override the user's settings.json, which variables do not.
fn settings(target: &Target) -> Value {
    json!({
        "env": {
            "CLAUDE_CODE_MAX_CONTEXT_TOKENS": target.context.to_string(),
            "CLAUDE_CODE_MAX_OUTPUT_TOKENS": target.output_tokens().to_string(),
            // A vendor's name for a model would bring that model's window of a million tokens.
            "CLAUDE_CODE_DISABLE_1M_CONTEXT": "1",
            "CLAUDE_STREAM_IDLE_TIMEOUT_MS": STREAM_IDLE_TIMEOUT_MS.to_string(),
            // The request for a title would run beside the first turn.
            "CLAUDE_CODE_DISABLE_TERMINAL_TITLE": "1",
            // Only Anthropic's servers run the advisor.
            "CLAUDE_CODE_DISABLE_ADVISOR_TOOL": "1",
            // A later Claude Code would send the project's memories to Anthropic.
            "CLAUDE_CODE_DISABLE_AUTO_MEMORY": "1",
            // The user's own settings may log prompts to a collector.
            "CLAUDE_CODE_ENABLE_TELEMETRY": "0",
            // Detailed tracing has the prompts and answers too, and ignores the switch above.
            "ENABLE_BETA_TRACING_DETAILED": "0",
        },
        "effortLevel": REASONING_EFFORT,
        "skillListingBudgetFraction": skill_list_share(target.context),
        "permissions": {
            // Auto mode has the model judge each command in a prompt of 31,000 tokens, and waits 60 s for that.
            "disableAutoMode": "disable",
            // Only Anthropic's servers search.
            "deny": ["WebSearch"],
        },
    })
}
