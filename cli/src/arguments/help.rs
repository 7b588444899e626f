//! The first level of the command line: `--help` in groups, and no trace of hidden commands.

use std::ffi::OsString;
use std::fmt::Write;

use clap::error::ErrorKind;
use clap::{Command, CommandFactory, FromArgMatches};

use crate::arguments::Arguments;

const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Start",
        &[
            "up", "down", "launch", "listen", "join", "leave", "status", "page",
        ],
    ),
    (
        "Models",
        &[
            "run", "chat", "batch", "pull", "list", "ps", "models", "model", "plan", "engine", "cache",
        ],
    ),
    (
        "Machines",
        &[
            "nodes",
            "node",
            "token",
            "coordinator",
            "init",
            "backup",
            "restore",
        ],
    ),
    (
        "Access and cost",
        &["key", "tls", "operator", "audit", "cloud", "report"],
    ),
    (
        "Tuning",
        &["fallback", "knobs", "slo", "accept", "ticket", "bench"],
    ),
    ("Diagnosis", &["why", "doctor", "logs", "gates", "selftest"]),
    ("Upkeep", &["config", "update", "uninstall"]),
    ("Other", &["import", "completions"]),
];

pub(crate) fn parse() -> Arguments {
    try_parse(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| error.exit())
}

fn try_parse(words: &[OsString]) -> Result<Arguments, clap::Error> {
    let command = Arguments::command();
    let template = grouped_help(&command);
    match command.help_template(template).try_get_matches_from(words) {
        Ok(matches) => Arguments::from_arg_matches(&matches),
        // clap suggests hidden commands too.
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => Err(without_hidden()
            .try_get_matches_from(words)
            .err()
            .unwrap_or(error)),
        Err(error) => Err(error),
    }
}

pub(crate) fn completions(shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut without_hidden(), "pomona", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// The commands that people type.
fn without_hidden() -> Command {
    let all = Arguments::command();
    Command::new("pomona")
        .version(env!("CARGO_PKG_VERSION"))
        .subcommand_required(true)
        .args(all.get_arguments().cloned())
        .subcommands(all.get_subcommands().filter(|one| !one.is_hide_set()).cloned())
}

/// A template, because clap has headings for options only (clap-rs/clap#1553).
fn grouped_help(command: &Command) -> String {
    let header = command.get_styles().get_header();
    let mut groups = String::new();
    for (heading, names) in GROUPS {
        let members = names.iter().filter_map(|name| command.find_subcommand(name));
        let members = members
            .zip(0..)
            .map(|(one, order)| one.clone().display_order(order));
        let mut group = Command::new("pomona")
            .max_term_width(100)
            .disable_help_subcommand(true)
            .help_template("{subcommands}")
            .subcommands(members);
        let listed = group.render_help().ansi().to_string();
        let _ = writeln!(groups, "{header}{heading}:{header:#}\n{}\n", listed.trim_end());
    }
    format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}{header}Options:{header:#}\n{{options}}{{after-help}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(line: &str) -> String {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        try_parse(&words).unwrap_err().to_string()
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let command = without_hidden();
        let mut visible: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(visible, grouped);
    }

    #[test]
    fn help_lists_commands_under_their_headings() {
        let help = refusal("pomona --help");
        let parts = [
            "Start:",
            "\n  up ",
            "Models:",
            "\n  pull ",
            "Machines:",
            "Options:",
            "Environment:",
        ];
        let positions = parts.map(|part| help.find(part));
        assert!(positions[0].is_some() && positions.is_sorted(), "{help}");
        assert!(!help.contains("echo-engine"), "{help}");
    }

    /// A trailing `--help` lets clap check every word before it, also in commands with placeholders.
    #[test]
    fn commands_in_the_manual_parse() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let pages = std::fs::read_dir(root.join("docs")).unwrap();
        let pages = pages.map(|page| page.unwrap().path());
        let manual: String = pages
            .chain([root.join("README.md")])
            .filter(|page| page.extension().is_some_and(|extension| extension == "md"))
            .map(|page| std::fs::read_to_string(page).unwrap())
            .collect();
        let lines = manual.split("```").skip(1).step_by(2).flat_map(str::lines);
        let commands: Vec<&str> = lines.filter(|line| line.starts_with("pomona ")).collect();
        assert!(commands.len() > 50, "{commands:?}");
        for command in commands {
            let words = command
                .split('\'')
                .enumerate()
                .flat_map(|(index, part)| match index % 2 {
                    0 => Vec::from_iter(part.split_whitespace()),
                    _ => vec![part],
                });
            let words = words.take_while(|word| !matches!(*word, "#" | ">" | "--"));
            let words = words.chain(["--help"]);
            let error = try_parse(&Vec::from_iter(words.map(OsString::from))).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::DisplayHelp, "`{command}`: {error}");
        }
    }

    #[test]
    fn hidden_commands_work_but_are_never_suggested() {
        assert!(try_parse(&["pomona", "echo-engine"].map(OsString::from)).is_ok());
        for (line, hidden) in [
            ("pomona pull-for", "pull-for-page"),
            ("pomona --json man-page", "man-pages"),
            ("pomona echo-engin", "echo-engine"),
        ] {
            assert!(!refusal(line).contains(hidden), "{line}");
        }
        assert!(!completions(clap_complete::Shell::Bash).contains("echo-engine"));
    }
}
