//! `pomona launch` in a terminal, where the agents have other defaults than in scripts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use pomona_tests::{images, installed, programs};
use serde_json::{Value, json};

use super::{AFTER, Scripted, call};

/// Claude Code's default limit for a stream of pings is 600 s, and Codex's for a silent one 300 s.
const LONG_PREFILL: Duration = Duration::from_secs(630);
/// Above the conversations here, and below the prompt with which Claude Code's auto mode judges a command.
const MAX_PROMPT_TOKENS: u32 = 24_000;
/// OpenCode's first start takes minutes on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_mins(5);
const KEY_INTERVAL: Duration = Duration::from_secs(1);

struct Agent {
    name: &'static str,
    /// Text on its screen once it takes a message.
    ready: &'static str,
    /// The agent's tool for shell commands, and that tool's argument.
    shell: (&'static str, &'static str),
    search_tool: &'static str,
    /// What the model reads after it has called a tool that was not offered.
    no_such_tool: &'static str,
    /// Text on its screen once an image's path is pasted. Codex attaches none where its catalogue says text only.
    pasted_image: &'static str,
    /// Text on its screen after an image for a model that reads text only.
    image_outcome: &'static str,
}

const CLAUDE: Agent = Agent {
    name: "claude",
    ready: "for shortcuts",
    shell: ("Bash", "command"),
    search_tool: "WebSearch",
    no_such_tool: "No such tool available",
    pasted_image: "[Image",
    image_outcome: "could not be processed and was removed",
};
const CODEX: Agent = Agent {
    name: "codex",
    ready: "agent medium",
    shell: ("exec_command", "cmd"),
    search_tool: "web_search",
    no_such_tool: "unsupported call",
    pasted_image: ".png",
    image_outcome: "I see no picture.",
};
const OPENCODE: Agent = Agent {
    name: "opencode",
    ready: "agent Pomona",
    shell: ("bash", "command"),
    search_tool: "websearch",
    no_such_tool: "unavailable tool",
    pasted_image: "[Image",
    image_outcome: "I see no picture.",
};

impl Agent {
    fn turns(&self) -> Value {
        let (shell, argument) = self.shell;
        let command = "sed -i s/OLD.ORD/NEWWORD/ hello.txt; echo DONE$((40+2))";
        json!([
            call("Change hello.txt", shell, json!({ argument: command })),
            { "after": "DONE42", "say": "The file is changed. {first_line}" },
            call("Search the web", self.search_tool, json!({ "query": "plum harvest" })),
            { "after": "plum harvest", "say": "These results are invented." },
            { "after": self.no_such_tool, "say": "I cannot search." },
            { "after": "What is this?", "say": "I see no picture." },
            { "after": "Never mind", "say": "The talk goes on." },
            { "after": "Take your time", "say": "That took long.", "prefill_s": LONG_PREFILL.as_secs() },
        ])
    }
}

/// An agent in a tmux server of its own, which ends with this value.
struct Terminal {
    node: Scripted,
    socket: PathBuf,
}

impl Terminal {
    fn launch(agent: &Agent) -> Self {
        let node = Scripted::start(|_| agent.turns());
        let project = node.home.path().join("project");
        let project = project.to_str().unwrap();
        let projects = json!({ project: { "hasTrustDialogAccepted": true } });
        node.configure(
            ".claude.json",
            &json!({ "hasCompletedOnboarding": true, "projects": projects }).to_string(),
        );
        node.configure(".tmux.conf", "set -g remain-on-exit on\n");
        let terminal = Self { socket: node.home.path().join("tmux"), node };
        let pomona = programs().join("pomona");
        let window = ["new-session", "-d", "-x", "160", "-y", "50", "-c", project];
        terminal.tmux(&[window.as_slice(), &[pomona.to_str().unwrap(), "launch", agent.name]].concat());
        terminal.wait_for(agent.ready, STEP_TIMEOUT, || {});
        terminal
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let agents = installed("POMONA_TEST_AGENTS").join("node_modules/.bin");
        let mut tmux = Command::new("tmux");
        tmux.arg("-S").arg(&self.socket).args(arguments).env_clear();
        tmux.env("PATH", format!("{}:{}", agents.display(), std::env::var("PATH").unwrap()));
        tmux.env("HOME", self.node.home.path()).env("LANG", "C.UTF-8");
        tmux.env("POMONA_STATE", self.node.machine.state.path());
        let output = tmux.output().expect("tmux is needed: apt-get install tmux");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn wait_for(&self, text: &str, within: Duration, meanwhile: impl Fn()) {
        let began = Instant::now();
        loop {
            let screen = self.tmux(&["capture-pane", "-p"]);
            if screen.contains(text) {
                return;
            }
            assert!(
                began.elapsed() < within,
                "no `{text}` on the screen:\n{screen}{}",
                self.node.machine.log()
            );
            meanwhile();
            thread::sleep(KEY_INTERVAL);
        }
    }

    fn paste(&self, text: &str, shown: &str) {
        self.tmux(&["set-buffer", text, ";", "paste-buffer", "-p"]);
        self.wait_for(shown, STEP_TIMEOUT, || {});
    }

    /// Enter sends the message, and then allows the commands that the agent asks about.
    fn ask(&self, message: &str, answer: &str, within: Duration) {
        self.paste(message, message);
        self.wait_for(answer, within, || drop(self.tmux(&["send-keys", "Enter"])));
    }

    fn longest_prompt_tokens(&self) -> u32 {
        let log = self.node.machine.log();
        let tokens = |line: &str| line.strip_prefix("prompt of ")?.split(' ').next()?.parse::<u32>().ok();
        log.lines().filter_map(tokens).max().unwrap()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = Command::new("tmux").arg("-S").arg(&self.socket).arg("kill-server").output();
    }
}

fn runs_a_command_searches_nothing_and_survives_an_image(agent: &Agent) {
    let terminal = Terminal::launch(agent);
    terminal.ask("Change hello.txt", "The file is changed. Effort: medium", STEP_TIMEOUT);
    assert_eq!(fs::read_to_string(terminal.node.file()).unwrap(), AFTER);
    terminal.ask("Search the web", "I cannot search.", STEP_TIMEOUT);
    terminal.paste(images::pictures()[0].to_str().unwrap(), agent.pasted_image);
    terminal.ask("What is this?", agent.image_outcome, STEP_TIMEOUT);
    terminal.ask("Never mind", "The talk goes on.", STEP_TIMEOUT);
    let longest = terminal.longest_prompt_tokens();
    assert!(longest < MAX_PROMPT_TOKENS, "a prompt of {longest} tokens");
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn claude_code_works_in_a_terminal() {
    runs_a_command_searches_nothing_and_survives_an_image(&CLAUDE);
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn codex_works_in_a_terminal() {
    runs_a_command_searches_nothing_and_survives_an_image(&CODEX);
}

#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn opencode_works_in_a_terminal() {
    runs_a_command_searches_nothing_and_survives_an_image(&OPENCODE);
}

/// An agent that gives up and asks again begins the prefill anew, and so misses the deadline.
#[test]
#[ignore = "large: `cargo xtask test clients`"]
fn all_wait_for_a_prefill_of_over_ten_minutes() {
    thread::scope(|scope| {
        for agent in [CLAUDE, CODEX, OPENCODE] {
            scope.spawn(move || {
                let terminal = Terminal::launch(&agent);
                // The first message also gets a request for a title.
                terminal.ask("Never mind", "The talk goes on.", STEP_TIMEOUT);
                let began = Instant::now();
                terminal.ask("Take your time", "That took long.", LONG_PREFILL + STEP_TIMEOUT);
                assert!(began.elapsed() >= LONG_PREFILL);
            });
        }
    });
}
