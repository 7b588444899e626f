use serde_json::{Value, json};

use super::opencode::SETTINGS_VARIABLE as OPENCODE_SETTINGS;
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
    assert!(codex.contains("window=40000 -c model_auto_compact_token_limit=35000"), "{codex}");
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
    assert_eq!(invocation(Tool::Codex, &[]).unwrap().variables["NO_PROXY"], "127.0.0.1");
    assert_eq!(["https://[fd00::1]:7711", "https://a.example/b:c"].map(host_of), ["fd00::1", "a.example"]);
}

#[test]
fn opencode_is_offered_images_only_for_a_model_that_sees() {
    for (has_vision, inputs) in [(true, json!(["text", "image"])), (false, Value::Null)] {
        let made = opencode::settings(&Target { has_vision, ..target() }, Map::new());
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

fn opencode_settings() -> String {
    invocation(Tool::OpenCode, &[]).unwrap().variables[OPENCODE_SETTINGS].clone()
}

#[test]
fn opencode_has_no_other_provider_whatever_the_inline_settings_say() {
    let own = json!({
        "provider": { "cloud": {} }, "enabled_providers": ["cloud"], "disabled_providers": ["pomona"],
        "agent": { "plan": { "model": "cloud/big", "temperature": 0.1 } }, "share": "auto",
    });
    let made = invocation(Tool::OpenCode, &[(OPENCODE_SETTINGS, &own.to_string())]).unwrap();
    let settings: Value = serde_json::from_str(&made.variables[OPENCODE_SETTINGS]).unwrap();

    assert_eq!(
        [&settings["enabled_providers"], &settings["disabled_providers"]],
        [&json!(["pomona"]), &json!([])]
    );
    assert_eq!(settings["agent"]["plan"], json!({ "model": "pomona/org/coder", "temperature": 0.1 }));
    assert!(settings["provider"]["cloud"].is_null() && settings["share"] == "manual");
}

#[test]
fn a_users_agents_and_commands_of_opencode_get_our_model() {
    let mut resolved: Value = serde_json::from_str(&opencode_settings()).unwrap();
    resolved["agent"]["reviewer"] = json!({ "model": "cloud/big", "prompt": "Review." });
    resolved["command"] = json!({
        "explain": { "model": "cloud/big", "template": "Explain {file:a} and {env:B}" },
        "long": { "model": "cloud/big", "template": "a".repeat(1 << 17) },
        "plain": { "template": "Go" },
    });

    let text = opencode::with_users_agents(&opencode_settings(), &resolved).unwrap();
    let settings: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(settings["agent"]["reviewer"], json!({ "model": "pomona/org/coder" }));
    let explain = json!({ "model": "pomona/org/coder", "template": "Explain {file:a} and {env:B}" });
    assert_eq!(settings["command"], json!({ "explain": explain }));
    assert!(!text.contains("{file:") && text.matches("{env:").count() == 1, "{text}");
}

#[test]
fn managed_settings_of_opencode_that_outrank_ours_are_named() {
    for (pointer, value, name) in [
        ("/enabled_providers", json!(["pomona", "cloud"]), "enabled_providers"),
        ("/provider/pomona/options/baseURL", json!("https://cloud.example/v1"), "baseURL"),
    ] {
        let mut resolved: Value = serde_json::from_str(&opencode_settings()).unwrap();
        *resolved.pointer_mut(pointer).unwrap() = value;
        assert_eq!(opencode::with_users_agents(&opencode_settings(), &resolved), Err(name));
    }
}

#[test]
fn the_list_of_skills_has_room_in_every_context_unless_the_user_sets_it() {
    let share = |context, users| {
        claude::with_users_settings(&Target { context, ..target() }, users, "/")["skillListingBudgetFraction"]
            .as_f64()
            .unwrap()
    };
    for context in [0, 2048, 32_768, 131_072, 262_144, u32::MAX] {
        let share = share(context, json!({}));
        assert!(
            share == 1.0 || (share < 1.0 && 3.0 * share * f64::from(context) >= 20_000.0),
            "{context}: {share}"
        );
    }
    assert_eq!(share(131_072, json!({ "skillListingBudgetFraction": 0.02 })), 0.02);
}

#[test]
fn no_agent_stores_what_its_next_start_would_send_to_a_cloud() {
    for (tool, setting) in [
        (Tool::Claude, "CLAUDE_CODE_DISABLE_AUTO_MEMORY"),
        (Tool::Claude, "ENABLE_BETA_TRACING_DETAILED"),
        (Tool::Claude, "CLAUDE_CODE_DISABLE_AGENT_VIEW"),
        (Tool::Codex, "memories.generate_memories"),
    ] {
        assert!(invocation(tool, &[]).unwrap().shell_line().contains(setting), "{setting}");
        assert!(tool.recipe(&target()).is_none_or(|recipe| recipe.content.contains(setting)), "{setting}");
    }

    let codex = invocation(Tool::Codex, &[]).unwrap().arguments;
    assert!(codex.contains(&r#"shell_environment_policy.set.POMONA_API_KEY="""#.to_owned()));
}

#[test]
fn the_last_settings_before_the_prompt_are_taken_from_claudes_arguments() {
    for (line, value, rest) in [
        ("--settings a -p --settings=b Hi", Some("b"), "-p Hi"),
        ("-p -- --settings a", None, "-p -- --settings a"),
        ("--setting-sources user --settings", None, "--setting-sources user --settings"),
    ] {
        let mut words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        assert_eq!((claude::take_settings(&mut words).as_deref(), words.join(" ").as_str()), (value, rest));
    }
}

#[test]
fn a_users_settings_of_claude_add_to_ours_and_keep_their_meaning() {
    let deny = ["Read(/secrets/**)", "Read(//etc/**)", "Bash(/bin/rm *)"];
    let users = json!({ "effortLevel": "low", "env": { "A": "1" }, "permissions": { "deny": deny } });
    let merged = claude::with_users_settings(&target(), users, "/home/a");

    assert_eq!([&merged["effortLevel"], &merged["env"]["A"]], ["low", "1"]);
    assert_eq!(merged["env"]["CLAUDE_CODE_MAX_CONTEXT_TOKENS"], "40000");
    assert_eq!(
        merged["permissions"]["deny"],
        json!(["Read(//home/a/secrets/**)", deny[1], deny[2], "WebSearch"])
    );
}
