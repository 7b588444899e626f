//! Coding agents and SDKs as their users install them. The agents change a file, driven by an engine that says their model's
//! turns; the SDKs get typed answers of a real small model, and run tool loops with a scripted one that reasons.

mod terminal;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pomona_tests::{Cluster, MODEL, Machine, ModelWeights, installed, programs, root};
use serde_json::{Value, json};

use crate::{families, invitation};

/// Seconds for a whole task.
const TASK_TIMEOUT_S: &str = "120";
/// Begins the model's template, so that a prompt shows the effort that its request asked for.
const EFFORT_LINE: &str = "{{ 'Effort: ' ~ (reasoning_effort | default('unset')) ~ '\n' }}";
const BEFORE: &str = "A line with OLDWORD in it.\n";
const AFTER: &str = "A line with NEWWORD in it.\n";
const CODEX_EXEC: &[&str] = &["exec", "--skip-git-repo-check", "--dangerously-bypass-approvals-and-sandbox"];
/// Each agent of `launch`, its arguments for a task without questions, and its tool and field for shell commands.
const UNATTENDED: [(&str, &[&str], &str, &str); 3] = [
    ("claude", &["--allowedTools=Bash", "-p"], "Bash", "command"),
    ("codex", CODEX_EXEC, "exec_command", "cmd"),
    ("opencode", &["run"], "bash", "command"),
];

/// A node whose model has room for the prompts of agents, and says these turns.
struct Scripted {
    machine: Machine,
    home: tempfile::TempDir,
}

impl Scripted {
    /// The turns may name the file.
    fn start(turns: impl FnOnce(&Path) -> Value) -> Self {
        let mut scripted = Self::prepare(turns);
        scripted.machine.start_node("mlx");
        scripted
    }

    fn prepare(turns: impl FnOnce(&Path) -> Value) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut machine = Machine::empty();
        machine.pull_model_with(ModelWeights::Real);
        let stored = machine.state.path().join("node/models").join(MODEL);
        let long = home.path().join("long");
        let copied = Command::new("cp").arg("-r").arg(&stored).arg(&long).status();
        assert!(copied.unwrap().success());
        fs::remove_file(long.join("pomona.manifest")).unwrap();
        let config = fs::read(long.join("config.json")).unwrap();
        let mut config: Value = serde_json::from_slice(&config).unwrap();
        config["max_position_embeddings"] = 131_072.into();
        fs::write(long.join("config.json"), config.to_string()).unwrap();
        let tokenizer = long.join("tokenizer_config.json");
        let mut settings: Value = serde_json::from_slice(&fs::read(&tokenizer).unwrap()).unwrap();
        settings["chat_template"] =
            format!("{EFFORT_LINE}{}", settings["chat_template"].as_str().unwrap()).into();
        fs::write(tokenizer, settings.to_string()).unwrap();
        let (is_stored, _, why) =
            machine.pomona(&["model", "pull", "--name", "agent", &long.to_string_lossy()]);
        assert!(is_stored, "{why}");
        let script = home.path().join("script.json");
        let project = home.path().join("project");
        let file = project.join("hello.txt");
        fs::write(&script, turns(&file).to_string()).unwrap();
        fs::create_dir(&project).unwrap();
        fs::write(file, BEFORE).unwrap();
        machine.set("POMONA_TEST_SCRIPT", script.to_string_lossy());
        let engine = programs().join("scripted-engine");
        machine.set("POMONA_ENGINE_PROGRAM", engine.to_string_lossy());
        Self { machine, home }
    }

    fn base(&self) -> String {
        format!("http://127.0.0.1:{}", self.machine.node)
    }

    fn file(&self) -> PathBuf {
        self.home.path().join("project/hello.txt")
    }

    /// Writes a file of the agent's settings.
    fn configure(&self, name: &str, text: &str) {
        let file = self.home.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    /// Saves the manual's recipe for an agent, filled in as the dashboard does it, and lets the agent work with it.
    fn changes_the_file_by_the_manual(&self, title: &str, arguments: &[&str]) {
        let manual = fs::read_to_string(root().join("docs/guides/clients.md")).unwrap();
        let manual = manual.replace("http://127.0.0.1:7710", &self.base()).replace("my-model", "agent");
        let (_, section) = manual.split_once(&format!("\n## {title}\n")).unwrap();
        let (name, rest) = section.split_once("\n`~/").unwrap().1.split_once('`').unwrap();
        let block = |nth: usize| rest.split("```").nth(nth).unwrap().split_once('\n').unwrap().1;
        self.configure(name, block(1));

        let tools = installed("POMONA_TEST_AGENTS").join("node_modules/.bin");
        let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap());
        let line = format!("{} \"$@\"", block(3).trim_end());
        let arguments = [&["-c", &line, "sh"], arguments, &["Change hello.txt"]].concat();
        self.changes_the_file(Path::new("sh"), &arguments, &[("PATH", &path)]);
    }

    fn command(&self, program: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Command {
        let mut command = Command::new("timeout");
        command
            .arg(TASK_TIMEOUT_S)
            .arg(program)
            .args(arguments)
            .current_dir(self.home.path().join("project"))
            // OpenCode takes its folder from this variable, which a shell would set.
            .env("PWD", self.home.path().join("project"))
            .env("HOME", self.home.path())
            .envs(variables.iter().copied());
        command
    }

    /// Lets an agent work, and looks at the file.
    fn changes_the_file(&self, program: &Path, arguments: &[&str], variables: &[(&str, &str)]) {
        let output = self.command(program, arguments, variables).stdin(Stdio::null()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        let file = fs::read_to_string(self.file()).unwrap();
        assert_eq!(file, AFTER, "{}: {printed}{errors}{}", program.display(), self.machine.log());
        println!("{}: changed the file", program.display());
    }

    /// The prompt of a turn begins with that of the turn before, but for what is new: else its KV cache is never found.
    fn prompts_go_on(&self) {
        let log = self.machine.log();
        let last = log.lines().rfind(|line| line.starts_with("prompt of ")).unwrap();
        let numbers = last.split(' ').filter_map(|word| word.parse().ok());
        let numbers: Vec<u32> = numbers.collect();
        assert!(numbers[0] > 5000 && numbers[1] <= 700, "{last}");
        println!("{last}");
    }
}

/// A call as the model writes it.
fn call(after: &str, name: &str, arguments: Value) -> Value {
    let call = json!({ "name": name, "arguments": arguments });
    json!({ "after": after, "say": format!("<tool_call>\n{call}\n</tool_call>") })
}

/// The turns of an agent that has a tool for shell commands.
fn with_shell(tool: &str, field: &str) -> Value {
    json!([
        call("Change hello.txt", tool, json!({ field: "cat hello.txt" })),
        call("OLDWORD", tool, json!({ field: "sed -i s/OLD.ORD/NEWWORD/ hello.txt; echo DONE$((40+2))" })),
        { "after": "DONE42", "say": "The file is changed." },
    ])
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn claude_code_changes_a_file() {
    let agent = Scripted::start(|_| with_shell("Bash", "command"));
    let tools = installed("POMONA_TEST_AGENTS").join("node_modules/.bin");
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap());
    let launch = ["launch", "claude", "--", "--allowedTools=Bash", "-p", "Change hello.txt"];
    let variables = [("PATH", path.as_str()), ("POMONA_STATE", agent.machine.state.path().to_str().unwrap())];
    agent.changes_the_file(&programs().join("pomona"), &launch, &variables);
    agent.prompts_go_on();
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn codex_changes_a_file() {
    let agent = Scripted::start(|_| with_shell("exec_command", "cmd"));
    agent.changes_the_file_by_the_manual("Codex", CODEX_EXEC);
    agent.prompts_go_on();
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn opencode_changes_a_file() {
    let agent = Scripted::start(|file| {
        json!([
            call("Change hello.txt", "read", json!({ "filePath": file })),
            call("OLDWORD", "edit", json!({ "filePath": file, "oldString": "OLDWORD", "newString": "NEWWORD" })),
            { "after": "applied successfully", "say": "The file is changed." },
        ])
    });
    agent.changes_the_file_by_the_manual("OpenCode", &["run"]);
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn launched_agents_change_a_file_despite_their_own_settings() {
    let tools = installed("POMONA_TEST_AGENTS").join("node_modules/.bin");
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap());
    for (tool, arguments, shell, field) in UNATTENDED {
        let agent = Scripted::start(|_| with_shell(shell, field));
        let own =
            json!({ "env": { "ANTHROPIC_BASE_URL": agent.base() + "/wrong", "ANTHROPIC_MODEL": "wrong" } });
        agent.configure(".claude/settings.json", &own.to_string());
        agent.configure(".codex/config.toml", "model = \"wrong\"\n");
        agent.configure(".config/opencode/opencode.json", r#"{"model":"wrong/wrong"}"#);
        let state = agent.machine.state.path().to_str().unwrap();
        let launch = [&["launch", tool, "--"], arguments, &["Change hello.txt"]].concat();
        let variables = [("PATH", path.as_str()), ("POMONA_STATE", state)];
        agent.changes_the_file(&programs().join("pomona"), &launch, &variables);
    }
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn an_agents_conversation_goes_on_after_a_pdf() {
    let tools = installed("POMONA_TEST_AGENTS").join("node_modules/.bin");
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap());
    let source = json!({ "type": "base64", "media_type": "application/pdf", "data": "JVBERi0xLjQK" });
    let content = json!([{ "type": "document", "source": source }, { "type": "text", "text": "Total?" }]);
    let pasted = json!({ "type": "user", "message": { "role": "user", "content": content } });
    let with_pdf: [(&[&str], &[&str]); 3] = [
        (&["--input-format=stream-json", "--output-format=stream-json", "--verbose"], &["--continue"]),
        (&["--image=invoice.pdf", "--", "Total?"], &["resume", "--last"]),
        (&["Total?", "--file=invoice.pdf"], &["--continue"]),
    ];

    for ((tool, arguments, shell, field), (first, resume)) in UNATTENDED.into_iter().zip(with_pdf) {
        let agent = Scripted::start(|_| {
            let mut turns = with_shell(shell, field);
            turns.as_array_mut().unwrap().push(json!({ "after": "Total?", "say": "I cannot read it." }));
            turns
        });
        agent.configure("project/invoice.pdf", "%PDF-1.4\n");
        agent.configure("input", &if tool == "claude" { format!("{pasted}\n") } else { String::new() });
        let state = agent.machine.state.path().to_str().unwrap();
        let variables = [("PATH", path.as_str()), ("POMONA_STATE", state)];
        let (pomona, launch) = (programs().join("pomona"), [&["launch", tool, "--"], arguments].concat());

        let mut command = agent.command(&pomona, &[&launch, first].concat(), &variables);
        let output =
            command.stdin(fs::File::open(agent.home.path().join("input")).unwrap()).output().unwrap();
        assert!(output.status.success(), "{tool}: {output:?}");
        agent.changes_the_file(&pomona, &[&launch, resume, &["Change hello.txt"]].concat(), &variables);
    }
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn invited_agents_change_a_file_over_tls() {
    let tools = installed("POMONA_TEST_AGENTS").join("node_modules/.bin");
    for (tool, arguments, shell, field) in UNATTENDED {
        let mut agent = Scripted::prepare(|_| with_shell(shell, field));
        invitation::secure(&mut agent.machine);
        agent.machine.start_up("mlx");
        invitation::invite(&agent.machine, "agent", agent.home.path());
        let program = tools.join(tool);
        let line = [&[program.to_str().unwrap()], arguments, &["Change hello.txt"]].concat();
        agent.changes_the_file(&agent.home.path().join("pomona-team/run"), &line, &[]);
    }
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn continue_changes_a_file() {
    let packages = installed("POMONA_TEST_AGENTS");
    let agent = Scripted::start(|_| with_shell("Bash", "command"));
    let settings = format!(
        "name: Test\nversion: 1.0.0\nschema: v1\nmodels:\n  - name: agent\n    provider: openai\n    model: agent\n    \
         apiBase: {}/v1\n    apiKey: none\n",
        agent.base()
    );
    agent.configure("continue.yaml", &settings);
    let settings = agent.home.path().join("continue.yaml");
    let program = packages.join("node_modules/.bin/cn");
    let arguments = ["-p", "Change hello.txt", "--auto", "--config", &settings.to_string_lossy()];
    agent.changes_the_file(&program, &arguments, &[]);
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn aider_changes_a_file() {
    let packages = installed("POMONA_TEST_AIDER");
    let edit = "hello.txt\n```\n<<<<<<< SEARCH\nA line with OLDWORD in it.\n=======\nA line with NEWWORD in it.\n>>>>>>> REPLACE\n```\n";
    let agent = Scripted::start(|_| json!([{ "after": "Change hello.txt", "say": edit }]));
    let arguments = [
        "-m",
        "aider",
        "--model",
        "openai/agent",
        "--message",
        "Change hello.txt",
        "--yes-always",
        "--no-git",
        "--no-check-update",
        "--analytics-disable",
        "--no-show-model-warnings",
        "--edit-format",
        "diff",
        "hello.txt",
    ];
    let base = format!("{}/v1", agent.base());
    let variables = [
        ("OPENAI_API_BASE", base.as_str()),
        ("OPENAI_API_KEY", "none"),
        ("PYTHONPATH", &packages.to_string_lossy()),
    ];
    agent.changes_the_file(&pomona_tests::interpreter(&packages), &arguments, &variables);
}

/// Runs the Python script and the Node script of this name, and reports the failures of both.
fn run_sdks(script: &str, port: u16, arguments: &[&str]) {
    let (sdks, node) = (installed("POMONA_TEST_SDKS"), installed("POMONA_TEST_AGENTS"));
    let script = root().join("tests/clients").join(script);
    let home = tempfile::tempdir().unwrap();
    let mut python = pomona_tests::python(&sdks);
    python
        .arg(script.with_extension("py"))
        .env("LLM_USER_PATH", home.path())
        .env("LITELLM_LOCAL_MODEL_COST_MAP", "True");
    let mut javascript = Command::new("node");
    javascript.arg(script.with_extension("mjs")).arg(node);
    let mut failures = String::new();
    for mut command in [python, javascript] {
        command.arg(format!("http://127.0.0.1:{port}")).args(arguments);
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        println!("{text}");
        if !(output.status.success() && text.contains("all good")) {
            failures += &format!("{command:?}: {}\n", String::from_utf8_lossy(&output.stderr));
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn sdks_get_structured_output() {
    let cluster = Cluster::with_real_weights("mlx", "");
    run_sdks("sdks", cluster.node, &[MODEL]);
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn sdks_run_tool_loops_with_a_reasoning_model() {
    // Long enough to be streamed in pieces.
    let note = ["Say \"rain\" or \"sun\"."; 20].join(" ");
    let weather = format!(
        "A tool knows.\n</think>\n\nLet me look.\n\n<tool_call>\n<function=get_weather>\n<parameter=city>\nParis\n</parameter>\n\
         <parameter=note>\n{note}\n</parameter>\n</function>\n</tool_call>"
    );
    let sky = "Look up.\n</think>\n\n<tool_call>\n<function=Sky>\n<parameter=summary>\nIt is sunny.\n</parameter>\n\
               </function>\n</tool_call>";
    let script = [
        json!({ "after": "What is the weather in Paris?", "say": weather }),
        json!({ "after": "sunny in Paris", "say": "The tool said so.\n</think>\n\nIt is sunny." }),
        json!({ "after": "And tomorrow?", "say": "Clouds come.\n</think>\n\nIt will rain." }),
        json!({ "after": "Describe the sky.", "say": sky, "obeys_grammar": true }),
    ];
    let machine = families::start(&["qwen3.5"], &script);
    run_sdks("reasoning", machine.node, &["qwen3.5", &note]);
}
