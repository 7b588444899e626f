//! Commands of the manual, of `--help` and of messages work as pasted into zsh, the shell of macOS.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::Command;

use pomona_tests::{manual, root};

use crate::manual::printed_text;
use crate::{is_test, tracked};

/// First words that make a piece of inline code a command.
const PROGRAMS: [&str; 11] =
    ["pomona", "cargo", "curl", "sudo", "sh", "ssh", "export", "defaults", "xattr", "brew", "pip"];
/// An interactive zsh with its defaults. The further options keep it off the terminal of the test.
const ZSH: &str = "zsh -f -i +Z +m +o prompt_sp +o prompt_cr";
/// Left out, so that a line is one list of words.
const OPERATORS: [&str; 5] = [" && ", " | ", " > ", " < ", " & "];

/// The commands between backticks.
fn inline_commands(text: &str) -> Vec<String> {
    let mut commands = Vec::new();
    for program in PROGRAMS {
        for rest in text.split(format!("`{program} ").as_str()).skip(1) {
            let arguments = rest.split('`').next().unwrap_or_default();
            commands.push(format!("{program} {}", arguments.replace('\n', " ")));
        }
    }
    commands
}

/// Replaces the values that Rust or JavaScript would format into a text.
fn without_fields(command: &str) -> String {
    let command = command.replace("${", "{");
    let parts = command.split('{').map(|part| part.split_once('}').map_or(part, |(_, after)| after));
    parts.collect::<Vec<_>>().join("VALUE")
}

/// The words that a shell makes of each command, one line for each. They go to `printf`, so no command runs.
fn words(shell: &str, commands: &[String]) -> Vec<Option<String>> {
    let folder = tempfile::tempdir().unwrap();
    // The manual's one intended pattern.
    fs::write(folder.path().join("pomona_1.deb"), "").unwrap();
    let mut script = "PATH=\n".to_owned();
    for (number, command) in commands.iter().enumerate() {
        let words = OPERATORS.iter().fold(command.clone(), |line, operator| line.replace(operator, " "));
        script.push_str(&format!("printf '\\n'; printf '<%s>' {number} {words}\n"));
    }
    let input = folder.path().join("input");
    fs::write(&input, script).unwrap();
    let (program, options) = shell.split_once(' ').unwrap_or((shell, ""));
    let output = Command::new(program)
        .args(options.split_whitespace())
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("HOME", "/home/user")
        .current_dir(folder.path())
        .stdin(File::open(input).unwrap())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let line = |number| printed.lines().find(|line| line.starts_with(&format!("<{number}>")));
    (0..commands.len()).map(|number| line(number).map(str::to_owned)).collect()
}

/// The first command that zsh reads differently from `sh`, or that either refuses. An open quote spoils all after it.
fn first_misread(commands: &[String]) -> Option<&str> {
    let both = words("sh", commands).into_iter().zip(words(ZSH, commands));
    let mut verdicts = commands.iter().zip(both);
    verdicts.find(|(_, (plain, zsh))| plain.is_none() || plain != zsh).map(|(command, _)| command.as_str())
}

#[test]
#[ignore = "needs zsh"]
fn commands_of_the_manual_work_as_pasted_into_zsh() {
    let mut commands = BTreeSet::from_iter(manual::commands(&root()));
    for page in manual::pages(&root()) {
        commands.extend(inline_commands(&fs::read_to_string(page).unwrap()));
    }
    assert!(commands.len() > 300, "{commands:?}");
    assert_eq!(first_misread(&Vec::from_iter(commands)), None);
}

#[test]
#[ignore = "needs zsh"]
fn commands_of_help_messages_and_the_dashboard_work_as_pasted_into_zsh() {
    let mut commands = BTreeSet::new();
    for file in tracked(&["*.rs", "*.js", ":!xtask", ":!fuzz"]) {
        if is_test(&file) || file.ends_with("tests.rs") {
            continue;
        }
        let mut source = fs::read_to_string(&file).unwrap();
        // The documentation of arguments is their help.
        if file.to_string_lossy().contains("cli/src/arguments") {
            source = source.replace("/// ", "");
        }
        commands
            .extend(inline_commands(&printed_text(&source)).iter().map(|command| without_fields(command)));
    }
    assert!(commands.len() > 100, "{commands:?}");
    assert_eq!(first_misread(&Vec::from_iter(commands)), None);
}

#[test]
#[ignore = "needs zsh"]
fn planted_lines_that_zsh_misreads_are_found() {
    for line in [
        "pomona status  # the nodes",
        "pomona bench  # this machine's speed",
        "curl http://127.0.0.1:7710/v1/batches?limit=2",
        "pomona node connect [::1]:7712",
        "pomona model alias claude-* my-model",
        "pomona chat \"Hello!world\"",
        "pomona config set name =mini",
    ] {
        let commands = ["pomona chat 'Why?' > answer", line, "pomona ps"].map(str::to_owned);
        assert_eq!(first_misread(&commands), Some(line));
    }
}
