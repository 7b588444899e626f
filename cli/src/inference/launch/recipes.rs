//! The settings of `launch` as the agents' own files. The manual has to hold exactly these, and the dashboard shows the
//! manual's.

use pomona_admin::tools::{
    API_KEY_VARIABLE, CLAUDE_MANAGED, Invocation, NO_KEY, OPENCODE_SETTINGS, Target, Tool,
};
use serde_json::{Value, json};

const MANUAL: &str = include_str!("../../../../docs/guides/clients.md");

fn recipe(tool: Tool) -> String {
    let target = Target {
        origin: "http://127.0.0.1:7710".into(),
        model: "my-model".into(),
        context: 64_000,
        has_vision: false,
    };
    let invocation = tool.default_invocation(&target);
    match tool {
        Tool::Claude => claude(&invocation),
        Tool::Codex => codex(&invocation),
        Tool::OpenCode => opencode(&invocation),
    }
}

fn claude(invocation: &Invocation) -> String {
    let mut settings: Value = serde_json::from_str(&invocation.arguments[1]).unwrap();
    for (name, value) in invocation.variables.iter().filter(|(name, _)| **name != CLAUDE_MANAGED) {
        settings["env"][*name] = json!(value);
    }
    settings["env"][invocation.key_variable] = json!(NO_KEY);
    format!("{settings:#}")
}

fn codex(invocation: &Invocation) -> String {
    let (mut top, mut tables) = (Vec::new(), Vec::new());
    for setting in invocation.arguments.iter().filter(|argument| *argument != "-c") {
        match setting.split_once("={") {
            Some((table, fields)) => {
                tables.push(format!("\n[{table}]"));
                tables.extend(fields.trim_end_matches('}').split(',').map(str::to_owned));
            }
            None => top.push(setting.clone()),
        }
    }
    let file = [top, tables].concat().join("\n").replace("pomona-launch", "pomona");
    let key = format!(r#"http_headers={{ x-api-key="{NO_KEY}" }}"#);
    file.replace(&format!(r#"env_key="{API_KEY_VARIABLE}""#), &key).replace('=', " = ")
}

fn opencode(invocation: &Invocation) -> String {
    let mut settings: Value = serde_json::from_str(&invocation.variables[OPENCODE_SETTINGS]).unwrap();
    settings["provider"]["pomona"]["options"]["apiKey"] = json!(NO_KEY);
    format!("{settings:#}")
}

#[test]
fn the_manual_has_the_settings_of_launch() {
    for tool in Tool::ALL {
        let (_, section) = MANUAL.split_once(&format!("\n## {}\n", tool.title())).unwrap();
        let (_language, code) = section.split("```").nth(1).unwrap().split_once('\n').unwrap();
        let recipe = recipe(tool);
        assert!(code.trim_end() == recipe, "put this under {} in clients.md:\n{recipe}", tool.title());
        let trust = format!("\n{}=~/Downloads/pomona.crt {}", tool.root_variable(), tool.program());
        assert!(MANUAL.contains(&trust), "clients.md lacks{trust}");
    }
}
