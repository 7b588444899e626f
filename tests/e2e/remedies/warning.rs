//! Reads warnings as a user does, and runs their commands as a shell does.

use std::process::Command;

use pomona_tests::{Machine, SOON, eventually};
use serde_json::Value;

/// Where a warning is shown.
#[derive(Debug, Clone, Copy)]
pub(super) enum View {
    Doctor,
    /// The dashboard's list "Needs attention".
    Dashboard,
    /// Any line that this command prints.
    Output(&'static [&'static str]),
}

pub(super) const STATUS: View = View::Output(&["status"]);
pub(super) const NODES: View = View::Output(&["nodes"]);

/// A warning that has been seen.
pub(super) struct Warning {
    view: View,
    phrase: String,
    pub(super) remedy: String,
}

impl View {
    /// The problems with their remedies; `None` if the view cannot be read.
    fn read(self, at: &Machine) -> Option<Vec<(String, String)>> {
        let pairs = |list: &Value, problem: &str, remedy: &str| {
            let pair = |one: &Value| Some((one[problem].as_str()?.into(), one[remedy].as_str()?.into()));
            Some(list.as_array()?.iter().filter_map(pair).collect::<Vec<_>>())
        };
        match self {
            Self::Doctor => {
                let findings = serde_json::from_str(&at.pomona(&["--json", "doctor"]).1).ok()?;
                pairs(&findings, "found", "advice")
            }
            Self::Dashboard => {
                let (_, attention) = at.admin("GET", "/admin/v1/attention", &Value::Null).ok()?;
                pairs(&attention["items"], "problem", "remedy")
            }
            Self::Output(arguments) => {
                let (_, out, errors) = at.pomona(arguments);
                let lines = out.lines().chain(errors.lines());
                Some(lines.map(|line| (line.into(), line.into())).collect::<Vec<_>>())
            }
        }
    }

    /// Waits for the warning that has this phrase.
    pub(super) fn shows(self, at: &Machine, phrase: &str) -> Warning {
        let mut remedy = None;
        self.wait(at, &format!("shows `{phrase}`"), |shown| {
            let found = shown.iter().find(|(problem, _)| problem.contains(phrase));
            remedy = found.map(|(_, remedy)| remedy.clone());
            remedy.is_some()
        });
        Warning { view: self, phrase: phrase.to_owned(), remedy: remedy.unwrap() }
    }

    fn wait(self, at: &Machine, what: &str, mut holds: impl FnMut(&[(String, String)]) -> bool) {
        let mut last = None;
        eventually(&format!("{self:?} {what}"), SOON, || {
            let shown = self.read(at);
            if shown != last {
                println!("{self:?}: {shown:?}");
                last = shown;
            }
            last.as_deref().is_some_and(&mut holds)
        });
    }
}

impl Warning {
    /// The commands in backticks; a remedy without any is one command.
    pub(super) fn commands(&self) -> Vec<String> {
        if self.remedy.contains('`') {
            self.remedy.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>()
        } else {
            vec![self.remedy.clone()]
        }
    }

    pub(super) fn command(&self) -> String {
        self.commands().remove(0)
    }

    /// The first word that names a variable, with its value if it has one.
    pub(super) fn variable(&self) -> &str {
        let mut words = self.remedy.split([' ', ',']);
        words.find(|word| word.starts_with("POMONA_")).unwrap()
    }

    pub(super) fn goes(&self, at: &Machine) {
        self.view.wait(at, &format!("drops `{}`", self.phrase), |shown| {
            shown.iter().all(|(problem, _)| !problem.contains(&self.phrase))
        });
    }

    /// Runs the first command where the warning is shown, and sees it go.
    pub(super) fn follow(&self, at: &mut Machine) {
        run(at, &self.command());
        self.goes(at);
    }

    /// Runs all its commands in turn, and sees it go.
    pub(super) fn follow_all(&self, at: &mut Machine) {
        for command in self.commands() {
            run(at, &command);
        }
        self.goes(at);
    }
}

/// A machine whose commands all mean the echo engine, so that `doctor` looks for no other servers.
pub(super) fn machine() -> Machine {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE", "echo");
    machine
}

/// Runs a command line that must succeed, and returns its output. One that keeps running becomes the machine's process.
pub(super) fn run(at: &mut Machine, line: &str) -> String {
    println!("$ {line}");
    let words = shell_words(line);
    // Tests that meet `sudo` run as root.
    let words: Vec<_> = words.iter().map(String::as_str).skip_while(|word| *word == "sudo").collect();
    let Some((&"pomona", arguments)) = words.split_first() else {
        let mut other = at.program(words[0]);
        let settings = at.command(&[]);
        other.envs(settings.get_envs().filter_map(|(name, value)| Some((name, value?))));
        assert!(other.args(&words[1..]).status().unwrap().success(), "{line}");
        return String::new();
    };
    if matches!(arguments, ["up" | "node" | "coordinator"] | ["join", .., "--start"]) {
        at.start_with(arguments, "echo");
        return String::new();
    }
    let mut outcome = at.pomona(arguments);
    // A user answers the question on the terminal.
    if outcome.2.contains("this needs confirmation") {
        outcome = at.pomona(&[arguments, &["--yes"]].concat());
    }
    let (ok, out, errors) = outcome;
    assert!(ok, "{line}: {out}{errors}");
    out
}

/// Runs a command that prints the lines to join with, and on the other machine the one for a terminal.
pub(super) fn join_by(at: &mut Machine, create: &str, joining: &mut Machine) {
    let printed = run(at, create);
    let line = printed.lines().find(|line| line.ends_with("--start"));
    run(joining, line.unwrap_or_else(|| panic!("{printed}")).trim());
}

fn shell_words(line: &str) -> Vec<String> {
    let mut shell = Command::new("sh");
    let split = shell.arg("-c").arg(format!("printf '%s\\n' {line}")).output().unwrap();
    assert!(split.status.success(), "a shell cannot read `{line}`");
    String::from_utf8_lossy(&split.stdout).lines().map(str::to_owned).collect::<Vec<_>>()
}
