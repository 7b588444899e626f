//! The first level of the command line: a short help for the first day, all commands in groups, and no trace of
//! hidden ones.

mod examples;
mod tips;

use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Command, CommandFactory, FromArgMatches};

use crate::arguments::Arguments;

/// The commands of the short help, with summaries that fit one line.
const FIRST_DAY: [(&str, &str); 14] = [
    ("up", "Start Pomona on this machine"),
    ("down", "Stop Pomona on this machine"),
    ("status", "Show the machines, the models and the URLs for clients"),
    ("page", "Open the dashboard; `pomona report` has usage and past requests"),
    ("pull", "Download a model"),
    ("run", "Chat with a model, and download it first if needed"),
    ("launch", "Start Claude Code, Codex or OpenCode with a model"),
    ("list", "List the models"),
    ("ps", "List the loaded models"),
    ("stop", "Unload a model until its next request"),
    ("rm", "Delete models"),
    ("node add", "Add a Mac over SSH; without SSH, use `pomona token create`"),
    ("key", "Give a colleague access: `pomona key create NAME`"),
    ("doctor", "Find what does not work, and say how to fix it"),
];

const EXAMPLE: &str = "  pomona up --service
  pomona model search
  pomona run MODEL Hello";
/// Stands above the commands, because zsh takes a pasted comment for arguments.
const EXAMPLE_SUMMARY: &str = "start as a service, find a model that fits, download it and ask it";

const GROUPS: [(&str, &[&str]); 8] = [
    ("Start", &["up", "down", "launch", "listen", "join", "leave", "status", "page"]),
    (
        "Models",
        &[
            "run", "chat", "batch", "pull", "list", "ps", "stop", "rm", "models", "model", "plan", "engine",
            "cache",
        ],
    ),
    ("Machines", &["nodes", "node", "token", "coordinator", "init", "backup", "restore"]),
    ("Access and cost", &["key", "tls", "operator", "audit", "cloud", "report"]),
    ("Tuning", &["fallback", "knobs", "slo", "accept", "ticket", "bench"]),
    ("Diagnosis", &["why", "doctor", "logs", "gates", "selftest"]),
    ("Upkeep", &["config", "update", "uninstall"]),
    ("Other", &["import", "completions"]),
];

pub(crate) fn parse() -> Arguments {
    try_parse(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| error.exit())
}

/// All commands, with the examples in their help.
pub(crate) fn full_command() -> Command {
    examples::with_examples(Arguments::command(), "pomona")
}

fn try_parse(words: &[OsString]) -> Result<Arguments, clap::Error> {
    let command = full_command();
    let parsed = if asks_for_all(words) {
        let template = grouped_help(&command);
        let footer = format!("Settings and variables: docs/reference/configuration.md\n{}", manual_line());
        command.help_template(template).after_help(footer).try_get_matches_from(["pomona", "--help"])
    } else {
        let help = short_help(&command);
        command.override_help(help).try_get_matches_from(words)
    };
    match parsed {
        Ok(matches) => Arguments::from_arg_matches(&matches),
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => Err(tips::with_tip(error, words)),
        Err(error) => Err(error),
    }
}

/// Recognises `help --all`, because clap's `help` takes no options.
fn asks_for_all(words: &[OsString]) -> bool {
    let words = words.iter().skip(1).map(|word| word.to_str().unwrap_or_default());
    let words: Vec<_> = words.filter(|word| *word != "--json").collect();
    matches!(words.as_slice(), ["help" | "--help" | "-h", "--all"] | ["--all", "--help" | "-h"])
}

fn short_help(command: &Command) -> String {
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let about = command.get_about().map_or_default(ToString::to_string);
    let mut help = format!("{about}\n{header}Usage:{header:#} pomona [--json] COMMAND\n\n");
    for (name, summary) in FIRST_DAY {
        let _ = writeln!(help, "  {literal}{name:10}{literal:#}{summary}");
    }
    let _ = writeln!(help, "\n{header}Example:{header:#} {EXAMPLE_SUMMARY}\n{EXAMPLE}");
    help.push_str("`pomona help --all` lists every command; `pomona help COMMAND` explains one.\n");
    help + &manual_line()
}

/// Says where the `docs/` of messages is.
fn manual_line() -> String {
    let program = std::env::current_exe().and_then(std::fs::canonicalize).ok();
    match program.as_deref().and_then(manual_of) {
        Some(index) => format!("Manual: {}", index.display()),
        None => "Manual: docs/README.md of the package, or of the source tree".to_owned(),
    }
}

/// The manual's first page, for a program in a package's `libexec/pomona` or a source tree's `target`.
fn manual_of(program: &Path) -> Option<PathBuf> {
    let roots = program.ancestors().skip(1).take(3);
    let folders = roots.flat_map(|root| [root.join("share/doc/pomona/docs"), root.join("docs")]);
    let mut manuals = folders.filter(|folder| folder.join("start/guide.md").is_file());
    manuals.next().map(|folder| folder.join("README.md"))
}

pub(crate) fn completions(shell: clap_complete::Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut with_choices(without_hidden()), "pomona", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Lists the values of roles and classes, for which shells would offer file names. Commands parse them with errors of
/// their own, so only completions get these lists.
fn with_choices(command: Command) -> Command {
    let listed = command.mut_args(|argument| match argument.get_id().as_str() {
        // `node role` cannot make a machine a rented one.
        "role" if argument.is_positional() => argument.value_parser(["laptop", "rack"]),
        "role" => argument.value_parser(["laptop", "rack", "rented"]),
        "class" | "classes" => argument.value_parser(["interactive", "background", "batch", "any"]),
        "pools" => argument.value_parser(["laptop", "rack", "rented", "any"]),
        _ => argument,
    });
    listed.mut_subcommands(with_choices)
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
        let members = members.zip(0..).map(|(one, order)| one.clone().display_order(order));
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
mod tests;
