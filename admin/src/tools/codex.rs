//! The settings of Codex. Their values are written as JSON, whose strings and numbers are valid TOML.

use pomona_common::FALLBACK_MODEL_HEADER;
use serde_json::{Value, json};

use super::recipe::{Recipe, proxy_prefix};
use super::{API_KEY_VARIABLE, NO_KEY, REASONING_EFFORT, Target};
use crate::shell_word;

/// Not `pomona`: Codex would merge the provider with one of that name in config.toml, and send its key.
const LAUNCH_PROVIDER: &str = "pomona-launch";
/// The recipe's provider, and its profile.
const RECIPE_NAME: &str = "pomona";
const RECIPE_FILE: &str = "~/.codex/pomona.config.toml";

/// An administrator's files, which outrank every argument.
pub const MANAGED_FILES: [&str; 2] = ["/etc/codex/managed_config.toml", "/etc/codex/requirements.toml"];

pub(super) fn arguments(target: &Target) -> Vec<String> {
    let mut provider = provider(target, "");
    provider.push(("env_key", json!(API_KEY_VARIABLE).to_string()));
    let provider = Vec::from_iter(provider.iter().map(|(key, value)| format!("{key}={value}")));

    let settings = settings(target, LAUNCH_PROVIDER).into_iter().map(|(key, value)| format!("{key}={value}"));
    let settings = settings.chain([format!("model_providers.{LAUNCH_PROVIDER}={{{}}}", provider.join(","))]);
    settings.flat_map(|setting| ["-c".to_owned(), setting]).collect()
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
    let settings = settings(target, RECIPE_NAME).into_iter().map(|(key, value)| format!("{key} = {value}"));
    let provider = provider(target, &format!("x-api-key = {}, ", json!(NO_KEY)));
    let provider = provider.iter().map(|(key, value)| format!("{key} = {value}"));
    let lines = settings.chain([format!("\n[model_providers.{RECIPE_NAME}]")]).chain(provider);

    // A project's settings outrank the profile's model. Without its file, `--profile` alone would use the user's cloud.
    let (prefix, model) = (proxy_prefix(target), shell_word(&target.model));
    Recipe {
        file: RECIPE_FILE,
        content: Vec::from_iter(lines).join("\n"),
        command: format!("{prefix} codex --profile {RECIPE_NAME} -c model_provider={RECIPE_NAME} -m {model}"),
    }
}

fn settings(target: &Target, provider: &str) -> [(&'static str, Value); 9] {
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
