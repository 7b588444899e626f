//! `pomona launch` with stand-ins for the agents. Each prints what it got, and makes one request with it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use pomona_common::ModelTask;
use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, post_to};

/// The exit status of a stand-in whose request was answered.
const ANSWERED: i32 = 7;
const CLAUDE: &str =
    r#"url=$ANTHROPIC_BASE_URL/v1/messages model=$ANTHROPIC_MODEL key=$ANTHROPIC_AUTH_TOKEN"#;
const CODEX: &str = r#"given=$* key=$POMONA_API_KEY
url=$(after 'base_url="')/responses model=$(after ' model="') fields='"input":"Hi","max_output_tokens":16'"#;
const OPENCODE: &str = r#"given=$OPENCODE_CONFIG_CONTENT key=$POMONA_API_KEY
url=$(after '"baseURL":"')/chat/completions model=$(after '"model":"pomona.')"#;
const BEGINNING: &str = r#"#!/bin/sh
after() { printf '%s\n' "$given" | sed "s/.*$1\([^\"]*\).*/\1/"; }
fields='"messages":[{"role":"user","content":"Hi"}],"max_tokens":3'"#;
const REQUEST: &str = r#"printf '<%s>\n' "$@" "$url" "$model" "$key" "${ANTHROPIC_API_KEY-unset}"
curl -fsS -m 60 --noproxy '*' -H "authorization: Bearer $key" -H 'content-type: application/json' \
  -d "{\"model\":\"$model\",$fields}" "$url" && exit 7"#;

fn stand_ins() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, settings) in [("claude", CLAUDE), ("codex", CODEX), ("opencode", OPENCODE)] {
        let file = folder.path().join(name);
        fs::write(&file, format!("{BEGINNING}\n{settings}\n{REQUEST}\n")).unwrap();
        fs::set_permissions(file, fs::Permissions::from_mode(0o755)).unwrap();
    }
    folder
}

/// Runs in a shell that has the stand-ins and a vendor's key, and not the ports of the running node.
fn run(mut command: Command, tools: &Path, key: &str) -> (Option<i32>, String, String) {
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap());
    command.env("PATH", path).env("HOME", tools).env("POMONA_API_KEY", key);
    command.env("ANTHROPIC_API_KEY", "vendor-key").env("POMONA_NODE_HTTP", "127.0.0.1:0");
    let Output { status, stdout, stderr } = command.output().unwrap();
    (status.code(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

#[test]
fn agents_start_with_this_machines_endpoint_and_a_chat_model() {
    let tools = stand_ins();
    let mut machine = Machine::empty();
    let launch = |machine: &Machine, arguments: &[&str], key: &str| {
        run(machine.command(&[&["launch"], arguments].concat()), tools.path(), key)
    };
    let mut without_tools = machine.command(&["launch", "codex"]);
    let output = without_tools.env("PATH", machine.state.path()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("npm install -g @openai/codex"));
    let (ok, _, errors) = machine.pomona(&["launch", "claude", "--print"]);
    assert!(!ok && errors.contains("pomona up"), "{errors}");

    crate::embeddings::pull(&machine, ModelTask::Embedding);
    machine.start_up("echo");
    eventually("it says that no chat model is there", SOON, || {
        machine.pomona(&["launch", "claude", "--print"]).2.contains("no chat model")
    });
    machine.pull_model();
    eventually("the model answers", SOON, || {
        machine.pomona(&["launch", "claude", "--print"]).0
            && post_to(machine.node, "/v1/chat/completions", &greedy("Hi", 1)).0 == 200
    });

    for (tool, key, sent) in [("claude", "", "none"), ("codex", "k1", "k1"), ("opencode", "", "none")] {
        let (status, got, errors) = launch(&machine, &[tool, "--", "--json", "it's $HOME"], key);
        assert_eq!(status, Some(ANSWERED), "{tool}: {got}{errors}");
        let url = format!("<--json>\n<it's $HOME>\n<http://127.0.0.1:{}/v1/", machine.node);
        assert!(got.contains(&url) && got.contains(&format!("<{MODEL}>\n<{sent}>")), "{got}");
        assert!(tool != "claude" || got.contains("<unset>"), "{got}");
        assert!(errors.contains("usable context of 8192 tokens"), "{errors}");
    }
    assert_eq!(
        fs::read_dir(tools.path()).unwrap().count(),
        5,
        "the home folder gains only `.claude` and `.codex`"
    );

    let (_, line, _) = launch(&machine, &["claude", "--print", "--", "it's $HOME"], "secret");
    assert!(!line.contains("secret"), "{line}");
    let mut shell = Command::new("sh");
    shell.args(["-c", &line]);
    let (status, got, errors) = run(shell, tools.path(), "secret");
    assert_eq!(status, Some(ANSWERED), "{line}{errors}");
    assert!(got.contains("<it's $HOME>") && got.contains("<secret>\n<unset>"), "{got}");

    let own = tools.path().join("own.json");
    fs::write(&own, r#"{"env":{"TOKEN":"users-secret"}}"#).unwrap();
    let (status, got, errors) = launch(&machine, &["claude", "--", "--settings", own.to_str().unwrap()], "");
    assert!(status == Some(ANSWERED) && got.matches("<--settings>").count() == 1, "{got}{errors}");
    let merged = fs::read_to_string(got.lines().nth(1).unwrap().trim_matches(['<', '>'])).unwrap();
    assert!(merged.contains("users-secret") && merged.contains("8192") && !got.contains("users-secret"));
    assert!(launch(&machine, &["claude", "--", "--settings=none.json"], "").2.contains("none.json"));

    for (model, why) in [("embedding", "not a chat model"), ("nothing", "pomona models")] {
        let (status, got, errors) = launch(&machine, &["claude", "--model", model], "");
        assert!(status != Some(0) && got.is_empty() && errors.contains(why), "{errors}");
    }
}

#[test]
fn a_laptop_without_a_model_says_that_its_cluster_is_away() {
    let mut coordinator = crate::coordinators::founder();
    let mut laptop = Machine::empty();
    laptop.join(&coordinator, &["token", "create", "--role", "laptop"]);
    laptop.start_node("echo");
    let errors = || laptop.pomona(&["launch", "claude", "--print"]).2;
    eventually("it advises a download", SOON, || errors().contains("no chat model"));

    coordinator.kill();
    eventually("it names the coordinator", SOON, || errors().contains("coordinator"));
}

#[test]
fn launched_claude_code_has_the_users_settings_and_its_own_conversations() {
    let home = tempfile::tempdir().unwrap();
    let file = |name: &str| home.path().join(name);
    let stand_in = r#"#!/bin/sh
cd "$CLAUDE_CONFIG_DIR" && cat CLAUDE.md .claude.json skills/one projects/p/*.jsonl
mkdir -p plans
for file in projects/p/old.jsonl projects/p/new.jsonl history.jsonl settings.json plans/plan.md; do printf + >>$file; done"#;
    for (name, text) in [
        ("claude", stand_in),
        (".claude/CLAUDE.md", "memory "),
        (".claude.json", "servers "),
        (".claude/skills/one", "skill "),
        (".claude/history.jsonl", "typed"),
        (".claude/plans/plan.md", "plan"),
        (".claude/projects/p/old.jsonl", "before"),
    ] {
        fs::create_dir_all(file(name).parent().unwrap()).unwrap();
        fs::write(file(name), text).unwrap();
    }
    fs::set_permissions(file("claude"), fs::Permissions::from_mode(0o755)).unwrap();
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.start_up("echo");
    eventually("the model answers", SOON, || {
        post_to(machine.node, "/v1/chat/completions", &greedy("Hi", 1)).0 == 200
    });
    let launch = |arguments: &[&str]| {
        let mut command = machine.command(&[&["launch", "claude", "--"], arguments].concat());
        command.env_remove("CLAUDE_CONFIG_DIR");
        let (_, out, errors) = run(command, home.path(), "");
        assert!(!out.is_empty(), "{errors}");
        out
    };

    // As 0.11.0 has left it.
    fs::create_dir(machine.path("claude")).unwrap();
    std::os::unix::fs::symlink(file(".claude/plans"), machine.path("claude/plans")).unwrap();

    assert_eq!(launch(&[]), "memory servers skill before");
    fs::write(file(".claude/projects/p/usual.jsonl"), " later").unwrap();
    assert_eq!(launch(&["--resume", "usual"]), "memory servers skill +before+ later");

    let users =
        ["projects/p/old.jsonl", "projects/p/new.jsonl", "history.jsonl", "settings.json", "plans/plan.md"]
            .map(|name| fs::read_to_string(file(".claude").join(name)).unwrap_or_default());
    assert_eq!(users, ["before", "", "typed", "++", "plan"]);
}

#[test]
fn launched_opencode_begins_its_own_database_once_as_a_copy_of_the_users() {
    let home = tempfile::tempdir().unwrap();
    let (program, folder) = (home.path().join("opencode"), home.path().join(".local/share/opencode"));
    let stand_in = r#"#!/bin/sh
database=$HOME/.local/share/opencode/${OPENCODE_DB:-opencode.db}
case $1 in
db) ! grep -q damaged "$database" && cp "$database" "$(printf %s "$2" | cut -d "'" -f 2)" ;;
run) printf + >>"$database"; cat "$database" ;;
esac"#;
    fs::write(&program, stand_in).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir_all(&folder).unwrap();
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.start_up("echo");
    eventually("the model answers", SOON, || {
        post_to(machine.node, "/v1/chat/completions", &greedy("Hi", 1)).0 == 200
    });
    let launch = || {
        let mut command = machine.command(&["launch", "opencode", "--", "run"]);
        command.env_remove("XDG_DATA_HOME").env_remove("OPENCODE_DB");
        run(command, home.path(), "")
    };

    fs::write(folder.join("opencode.db"), "damaged").unwrap();
    let (status, out, errors) = launch();
    assert!(status != Some(0) && out.is_empty() && errors.contains("touch"), "{errors}");
    fs::write(folder.join("opencode.db"), "earlier").unwrap();
    assert_eq!([launch().1, launch().1], ["earlier+", "earlier++"]);
    assert_eq!(fs::read_to_string(folder.join("opencode.db")).unwrap(), "earlier");
    assert_eq!(fs::read_dir(folder).unwrap().count(), 2);
}
