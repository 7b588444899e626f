//! The settings of OpenCode. They go into a variable, because a project's file would outrank a file of ours.

use serde_json::{Map, Value, json};

use super::recipe::{Recipe, json_file, proxy_prefix};
use super::{API_KEY_VARIABLE, NO_KEY, REASONING_EFFORT, Target, merge};

pub const SETTINGS_VARIABLE: &str = "OPENCODE_CONFIG_CONTENT";
/// Gives OpenCode a database of its own. In a shared one, a plain `opencode --continue` would send a conversation to the
/// user's usual provider.
pub(super) const DATABASE: (&str, &str) = ("OPENCODE_DB", "pomona.db");
/// Not [`DATABASE`], which would then begin without the conversations of earlier launches.
const RECIPE_DATABASE: &str = "pomona-recipe.db";
/// Defines the shell function `opencode_database PROGRAM`, which `launch` and invitations share.
pub const DATABASE_SCRIPT: &str = include_str!("opencode_database.sh");
/// Would upload every conversation.
pub(super) const UNSET: &[&str] = &["OPENCODE_AUTO_SHARE"];
const PROVIDER: &str = "pomona";
const RECIPE_FILE: &str = "~/.config/opencode/pomona.json";
/// Without a model of its own, an agent would ask for that of a continued conversation, or of the user's settings.
const BUILT_IN_AGENTS: [&str; 7] = ["build", "plan", "general", "explore", "title", "summary", "compaction"];
/// Under the older key `mode`, which outranks `agent`.
const BUILT_IN_MODES: [&str; 2] = ["build", "plan"];
/// Linux takes 128 KiB in one variable.
const MAX_TEMPLATES_BYTES: usize = 64 << 10;
/// Stands for a brace that has to be escaped in JSON. No text has this character.
const ESCAPED_BRACE: char = '\u{fdd0}';

/// Keeps the user's `own` inline settings, which may restrict permissions.
pub(super) fn settings(target: &Target, own: Map<String, Value>) -> String {
    merged(target, &format!("{{env:{API_KEY_VARIABLE}}}"), own).to_string()
}

pub(super) fn recipe(target: &Target) -> Recipe {
    // An empty variable, as after a failed `cat`, would leave the user's cloud in force.
    let prefix = format!("{} {}={RECIPE_DATABASE}", proxy_prefix(target), DATABASE.0);
    Recipe {
        file: RECIPE_FILE,
        content: json_file(&merged(target, NO_KEY, Map::new())),
        command: format!("settings=$(cat {RECIPE_FILE}) && {prefix} {SETTINGS_VARIABLE}=$settings opencode"),
    }
}

/// Completes our `settings` by those that OpenCode has `resolved` from them and from the user's files: each further
/// agent and command that names a model gets ours.
///
/// # Errors
/// The name of a setting in which an administrator has outranked ours.
pub fn with_users_agents(settings: &str, resolved: &Value) -> Result<String, &'static str> {
    let mut settings: Value = serde_json::from_str(settings).unwrap_or_default();
    let base_url = format!("/provider/{PROVIDER}/options/baseURL");
    for (name, pointer) in [("enabled_providers", "/enabled_providers"), ("baseURL", &base_url)] {
        if resolved.pointer(pointer) != settings.pointer(pointer) {
            return Err(name);
        }
    }

    let (model, mut room) = (settings["model"].clone(), MAX_TEMPLATES_BYTES);
    for section in ["agent", "mode", "command"] {
        let entries = resolved[section].as_object().into_iter().flatten();
        for (name, entry) in
            entries.filter(|(_, entry)| entry["model"].is_string() && entry["model"] != model)
        {
            let mut ours = json!({ "model": model });
            // A command without its template is invalid. A command that is left out fails, and sends nothing.
            if let Some(template) = entry["template"].as_str() {
                let Some(left) = room.checked_sub(template.len()) else {
                    continue;
                };
                room = left;
                ours["template"] = without_substitutions(template).into();
            }
            merge(&mut settings, json!({ section: { name: ours } }));
        }
    }
    Ok(settings.to_string().replace(ESCAPED_BRACE, "\\u007b"))
}

/// OpenCode would replace these in the text of the settings.
fn without_substitutions(template: &str) -> String {
    let escaped =
        |text: String, kind: &str| text.replace(&format!("{{{kind}"), &format!("{ESCAPED_BRACE}{kind}"));
    ["env:", "file:"].into_iter().fold(template.to_owned(), escaped)
}

fn merged(target: &Target, api_key: &str, mut own: Map<String, Value>) -> Value {
    let model = format!("{PROVIDER}/{}", target.model);
    let with_model =
        |names: &[&str]| names.iter().map(|name| (*name, json!({ "model": model }))).collect::<Value>();
    let ours = json!({
        "provider": { PROVIDER: provider(target, api_key) },
        "enabled_providers": [PROVIDER],
        "disabled_providers": [],
        "model": model,
        "small_model": model,
        "agent": with_model(&BUILT_IN_AGENTS),
        "mode": with_model(&BUILT_IN_MODES),
        "share": "manual",
    });

    own.remove("provider");
    let mut settings = Value::Object(own);
    merge(&mut settings, ours);
    settings
}

fn provider(target: &Target, api_key: &str) -> Value {
    let limit = json!({ "context": target.context, "output": target.output_tokens() });
    let mut model = json!({ "limit": limit, "options": { "reasoningEffort": REASONING_EFFORT } });
    // Otherwise it replaces images with an error text.
    if target.has_vision {
        model["attachment"] = json!(true);
        model["modalities"] = json!({ "input": ["text", "image"], "output": ["text"] });
    }

    json!({
        "npm": "@ai-sdk/openai-compatible",
        "name": "Pomona",
        "options": { "baseURL": format!("{}/v1", target.origin), "apiKey": api_key },
        "models": { (target.model.as_str()): model },
    })
}
