//! The end of a command's help: its examples, and for `config set` the settings.

use std::fmt::Write;

use clap::Command;
use pomona_cluster_config::setting_descriptions;

/// Summary and command line. A summary stands above its line, because zsh takes a pasted comment for arguments.
const EXAMPLES: &[(&str, &str)] = &[
    ("Run Pomona as a service, also after a reboot", "pomona up --service"),
    ("Stop Pomona without a question", "pomona down --yes"),
    ("Start Claude Code with a model of the cluster", "pomona launch claude"),
    ("Pass arguments to the agent", "pomona launch claude -- -p Hello"),
    ("Open the team's endpoint, with HTTPS and API keys", "pomona listen --http"),
    ("Close it again", "pomona listen --http --off"),
    ("Join a cluster, and run as a service", "pomona join TOKEN --coordinator 192.168.1.20:7712 --service"),
    ("Show all details of the cluster", "pomona status --all"),
    ("Print the dashboard's link instead of opening it", "pomona page --print"),
    ("Download a model if needed, and ask it", "pomona run mlx-community/Qwen3.5-9B-4bit Hello"),
    ("Ask for a short answer", "pomona chat --max-tokens 100 Hello"),
    ("Download a model from the hub", "pomona pull mlx-community/Qwen3.5-9B-4bit"),
    ("Import a folder under a name", "pomona pull ./my-folder --name my-model"),
    ("List the models for a script", "pomona list --json"),
    ("List the loaded models for a script", "pomona ps --json"),
    ("Free a model's memory on this machine", "pomona stop mlx-community/Qwen3.5-9B-4bit"),
    ("Delete a model from this machine", "pomona rm mlx-community/Qwen3.5-9B-4bit"),
    ("Find a model for coding agents", "pomona model search --for agents"),
    ("List the unused copies, and delete nothing yet", "pomona model prune --dry-run"),
    ("Follow the machines' load and power", "pomona nodes --watch"),
    ("Add a mini to the rack", "pomona node add admin@mini.local"),
    ("Add a rented Mac for 30 days", "pomona node add admin@HOST --role rented --lease-hours 720"),
    ("Update a member from the folder dist", "pomona node add admin@mini.local --package dist"),
    ("Let a laptop join, and open the coordinator's port", "pomona token create --role laptop --listen"),
    ("Create a key for a colleague", "pomona key create anna"),
    ("Create a key for 30 days of batch work", "pomona key create nightly --class batch --days 30"),
    ("Print the certificate that clients must trust", "pomona tls root"),
    ("Measure the largest chat model on this machine", "pomona bench"),
    ("Compare it with Ollama", "pomona bench --against http://127.0.0.1:11434/v1 --against-model NAME"),
    (
        "Try a batch window, and keep it only if all budgets hold",
        "pomona accept --node mini batch.window_ms=200",
    ),
    ("Explain in full where this machine's requests run", "pomona why --all"),
    ("Check this machine", "pomona doctor"),
    ("Follow this machine's log", "pomona logs --follow"),
    ("Test this machine, and write a bug report", "pomona selftest --report pomona-report.json"),
    ("Run other people's requests only while plugged in", "pomona config set node.share mains"),
    ("Return a setting to its default", "pomona config unset node.share"),
    ("Save the cluster's state before an update", "pomona backup monday.backup"),
    ("Install the package in the folder dist", "pomona update dist"),
    ("Remove Pomona without a question", "pomona uninstall --yes"),
];

const SETTINGS_FOOTER: &str = "CLASS is interactive, background or batch. `pomona config` shows the present values.\n\
     Defaults and variables: docs/reference/configuration.md";

/// Gives each command below `parent` its own examples and those of its subcommands. `path` is the line that calls
/// `parent`.
pub(super) fn with_examples(parent: Command, path: &str) -> Command {
    parent.mut_subcommands(|command| {
        let path = format!("{path} {}", command.get_name());
        match after_help(&command, &path) {
            Some(text) => with_examples(command.after_help(text), &path),
            None => command,
        }
    })
}

/// `None` for a command without examples.
fn after_help(command: &Command, path: &str) -> Option<String> {
    let prefix = format!("{path} ");
    let mut examples = String::new();
    for &(summary, line) in EXAMPLES {
        if line == path || line.starts_with(&prefix) {
            let _ = write!(examples, "\n  {summary}:\n    {line}");
        }
    }
    if examples.is_empty() {
        return None;
    }

    let header = command.get_styles().get_header();
    let mut text = format!("{header}Examples:{header:#}{examples}");
    if path == "pomona config set" {
        let _ = write!(text, "\n\n{header}Settings:{header:#}\n{}\n{SETTINGS_FOOTER}", settings_list());
    }
    Some(text)
}

fn settings_list() -> String {
    let settings = setting_descriptions();
    let width = settings.iter().map(|setting| setting.key.len()).max().unwrap_or_default();
    let mut list = String::new();
    for setting in &settings {
        let _ = writeln!(list, "  {:width$}  {}", setting.key, setting.text);
    }
    list
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::path::Path;

    use super::super::tests::refusal;
    use super::super::{full_command, try_parse};
    use super::*;

    /// The innermost command that a text begins with, or `root` if it begins with none.
    fn command_of<'a>(root: &'a Command, text: &str) -> &'a Command {
        let words = text.split(|sign: char| !sign.is_ascii_alphanumeric() && sign != '-');
        let mut command = root;
        for word in words {
            let Some(inner) = command.find_subcommand(word) else {
                break;
            };
            command = inner;
        }
        command
    }

    #[test]
    fn every_example_parses_and_stands_in_the_help_of_its_command() {
        let root = full_command();
        let means_nothing_to_a_shell = |sign: char| sign.is_ascii_alphanumeric() || " -./:@=_".contains(sign);
        for &(_, line) in EXAMPLES {
            assert!(line.chars().all(means_nothing_to_a_shell), "{line}");
            let parsed = try_parse(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
            assert!(parsed.is_ok(), "{line}: {parsed:?}");

            let command = command_of(&root, line.trim_start_matches("pomona "));
            let help = command.get_after_help().map_or_default(ToString::to_string);
            assert!(help.contains(line), "{line}");
        }
    }

    #[test]
    fn every_command_of_the_guide_and_the_readme_has_an_example() {
        let root = full_command();
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for page in ["docs/start/guide.md", "README.md"] {
            let text = std::fs::read_to_string(repository.join(page)).unwrap();
            let mut commands: Vec<_> =
                text.split("pomona ").skip(1).map(|rest| command_of(&root, rest)).collect();
            commands.retain(|command| command.get_name() != root.get_name());
            assert!(!commands.is_empty(), "{page}");
            for command in commands {
                assert!(command.get_after_help().is_some(), "{page}: {}", command.get_name());
            }
        }
    }

    #[test]
    fn config_set_lists_every_setting_on_one_line() {
        let help = refusal("pomona config set --help");
        for setting in setting_descriptions() {
            assert!(help.contains(&format!("\n  {}", setting.key)), "{}: {help}", setting.key);
        }
        for line in settings_list().lines() {
            assert!(line.chars().count() <= 100, "{line}");
        }
    }
}
