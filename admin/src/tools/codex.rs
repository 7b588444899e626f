//! The settings of Codex. Their values are written as JSON, whose strings and numbers are valid TOML.

use pomona_common::FALLBACK_MODEL_HEADER;
use serde_json::{Value, json};

use super::recipe::{Recipe, proxy_prefix};
use super::{API_KEY_VARIABLE, NO_KEY, REASONING_EFFORT, Target};
use crate::shell_word;

/// Not `pomona`: Codex would merge the provider with one of that name in config.toml, and send its key.
const LAUNCH_PROVIDER: &str = "pomona-launch";
const RECIPE_PROVIDER: &str = "pomona";
const RECIPE_FILE: &str = "~/.codex-pomona/config.toml";
/// Names the folder with Codex's settings and conversations. In a shared one, a plain Codex offers to continue a launched
/// conversation with the user's usual provider.
pub const FOLDER_VARIABLE: &str = "CODEX_HOME";
/// Defines the shell function `codex_folder FOLDER`, which `launch` and invitations share.
pub const FOLDER_SCRIPT: &str = include_str!("codex_folder.sh");

/// Arguments beside which a launch names no profile, as patterns of the shell: a profile of the user's, and the commands
/// that open no session on the terminal. Most of those refuse a profile.
const WITHOUT_PROFILE: &str = "-p*|--profile*|agents|app|app-server|apply|cloud|completion|debug|doctor|e|exec|exec-server|\
    features|help|login|logout|mcp|mcp-server|migrate-*|plugin|remote-control|review|sandbox|update";
/// Options whose value may be one of those words.
const WITH_VALUE: &str = "-C|--cd|--add-dir|-m|--model";

/// An administrator's files, which outrank every argument.
pub const MANAGED_FILES: [&str; 2] = ["/etc/codex/managed_config.toml", "/etc/codex/requirements.toml"];

pub(super) fn arguments(target: &Target) -> Vec<String> {
    let mut provider = provider(target, "");
    provider.push(("env_key", json!(API_KEY_VARIABLE).to_string()));
    let provider: Vec<_> = provider.iter().map(|(key, value)| format!("{key}={value}")).collect();

    let settings = settings(target, LAUNCH_PROVIDER).into_iter().map(|(key, value)| format!("{key}={value}"));
    let settings = settings.chain([
        // Codex copies its commands' variables into a file that all users can read. A filter would replace the user's own.
        format!("shell_environment_policy.set.{API_KEY_VARIABLE}=\"\""),
        format!("model_providers.{LAUNCH_PROVIDER}={{{}}}", provider.join(",")),
    ]);
    settings.flat_map(|setting| ["-c".to_owned(), setting]).collect()
}

/// The arguments that go before the user's. Without a profile, `/model` would save Pomona's model in config.toml.
pub fn profile_arguments(users: &[String]) -> Vec<String> {
    let is_among = |patterns: &str, word: &str| {
        let is_match = |pattern: &str| {
            pattern.strip_suffix('*').map_or(pattern == word, |start| word.starts_with(start))
        };
        patterns.split('|').any(is_match)
    };
    let before = std::iter::once("").chain(users.iter().map(String::as_str));
    let takes_none = before
        .zip(users)
        .any(|(before, word)| !is_among(WITH_VALUE, before) && is_among(WITHOUT_PROFILE, word));
    if takes_none { Vec::new() } else { vec!["--profile".to_owned(), LAUNCH_PROVIDER.to_owned()] }
}

/// Does the same to a script's arguments.
pub(super) fn profile_lines() -> Vec<String> {
    vec![
        "(before=; for word; do".to_owned(),
        format!(
            "  case $before in {WITH_VALUE}) ;; *) case $word in {WITHOUT_PROFILE}) exit 1 ;; esac ;; esac"
        ),
        "  before=$word".to_owned(),
        format!("done) && set -- --profile {LAUNCH_PROVIDER} \"$@\""),
    ]
}

/// The arguments for Codex in its own folder. A user's `sqlite_home` would lead back to the user's conversations.
pub fn folder_arguments(folder: &str, hook_state: &str) -> [String; 4] {
    ["-c".to_owned(), format!("sqlite_home={folder}"), "-c".to_owned(), format!("hooks.state={hook_state}")]
}

/// The lines that give Codex a folder of its own, in a script that exports its variables.
pub(super) fn folder_lines(folder: &str) -> Vec<String> {
    let [_, home, _, hooks] = folder_arguments(&format!("${FOLDER_VARIABLE}"), "$hooks");
    vec![
        format!("hooks=$(codex_folder {folder}) || exit"),
        format!("{FOLDER_VARIABLE}={folder}; set -- -c \"{home}\" -c \"{hooks}\" \"$@\"; unset hooks"),
    ]
}

/// The contents of a catalogue file with the target's model.
pub fn catalogue(target: &Target) -> String {
    let entry = pomona_common::codex::catalogue_entry(&target.model, target.context, target.has_vision);
    json!({ "models": [entry] }).to_string()
}

/// The arguments that name a catalogue file. A user's own file outranks the endpoint's catalogue, but not this one.
pub fn catalogue_arguments(file: &str) -> [String; 2] {
    ["-c".to_owned(), format!("model_catalog_json={}", json!(file))]
}

pub(super) fn recipe(target: &Target) -> Recipe {
    let settings =
        settings(target, RECIPE_PROVIDER).into_iter().map(|(key, value)| format!("{key} = {value}"));
    let provider = provider(target, &format!("x-api-key = {}, ", json!(NO_KEY)));
    let provider = provider.iter().map(|(key, value)| format!("{key} = {value}"));
    let lines = settings.chain([format!("\n[model_providers.{RECIPE_PROVIDER}]")]).chain(provider);

    // A project's settings outrank the file's model. Without the file, Codex would use OpenAI.
    let folder = RECIPE_FILE.trim_end_matches("/config.toml");
    let (prefix, model) = (proxy_prefix(target), shell_word(&target.model));
    Recipe {
        file: RECIPE_FILE,
        content: lines.collect::<Vec<_>>().join("\n"),
        command: format!(
            "{prefix} {FOLDER_VARIABLE}={folder} codex -c model_provider={RECIPE_PROVIDER} -m {model}"
        ),
    }
}

fn settings(target: &Target, provider: &str) -> [(&'static str, Value); 10] {
    [
        ("model", json!(target.model)),
        ("model_provider", json!(provider)),
        ("review_model", json!(target.model)),
        ("agents.default_subagent_model", json!(target.model)),
        ("model_reasoning_effort", json!(REASONING_EFFORT)),
        // Only OpenAI's servers search.
        ("web_search", json!("disabled")),
        // A collector of telemetry would get the prompts.
        ("otel.log_user_prompt", json!(false)),
        // A later Codex would have the user's cloud read the conversation for its memories.
        ("memories.generate_memories", json!(false)),
        ("model_context_window", json!(target.context)),
        ("model_auto_compact_token_limit", json!(target.context.saturating_sub(target.output_tokens()))),
    ]
}

/// No setting overrides the model of a user's own role, so the header lets the endpoint do that.
fn provider(target: &Target, other_headers: &str) -> Vec<(&'static str, String)> {
    let url = |path: &str| json!(format!("{}{path}", target.origin)).to_string();
    vec![
        ("name", json!("Pomona").to_string()),
        ("base_url", url("/v1")),
        ("wire_api", json!("responses").to_string()),
        ("model_catalog_url", url("/v1/models")),
        ("http_headers", format!("{{ {other_headers}{FALLBACK_MODEL_HEADER} = {} }}", json!(target.model))),
    ]
}
