//! Tips for an unknown command. clap's own go by spelling alone: they answer `restart` with `restore`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory};
use pomona_admin::nearest;

use crate::arguments::Arguments;

/// The words that people know from other programs, and the tip for them.
const GUESSES: [(&[&str], &str); 17] = [
    (&["serve", "server", "start"], "`pomona up` starts Pomona"),
    (&["install", "service"], "`pomona up --service` starts Pomona as a service"),
    (
        &["restart", "reload", "node restart", "coordinator restart"],
        "`pomona down`, then `pomona up` restarts Pomona; for a service, end with `pomona up --service`",
    ),
    (&["dashboard", "ui", "gui", "web", "open"], "`pomona page` opens the dashboard"),
    (
        &["show", "info", "model info"],
        "`pomona model show MODEL` describes a model, and `pomona status` the cluster",
    ),
    (&["search", "find"], "`pomona model search` finds a model"),
    (&["download", "get", "model download", "model add"], "`pomona pull OWNER/MODEL` downloads a model"),
    (&["create"], "`pomona pull FOLDER --name NAME` imports a model"),
    (&["cp"], "`pomona model alias NAME MODEL` gives a model another name"),
    (&["delete", "remove", "model delete"], "`pomona help rm` explains how to delete a model"),
    (&["ask"], "`pomona chat MESSAGE` asks a model"),
    (&["top"], "`pomona ps` lists the loaded models"),
    (&["add"], "`pomona node add HOST` adds a Mac, and `pomona pull OWNER/MODEL` a model"),
    (&["invite", "key add", "key new"], "`pomona key create NAME` gives a colleague a key"),
    (&["config get"], "`pomona config show` shows the settings"),
    (&["upgrade"], "`pomona help update` explains how to install a newer version"),
    (&["version"], "`pomona --version` prints the version"),
];

/// Commands that delete, revoke or stop something. A similar spelling is no reason to suggest one.
const DESTRUCTIVE: [&str; 21] = [
    "cancel",
    "clear",
    "delete",
    "down",
    "drain",
    "evict",
    "leave",
    "move",
    "prune",
    "recover",
    "release",
    "remove",
    "restore",
    "revoke",
    "rm",
    "rollback",
    "rotate",
    "stop",
    "uninstall",
    "uninstall-service",
    "unset",
];

/// Replaces the suggestions in clap's error for an unknown command.
pub(super) fn with_tip(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let tip = tip(words, typed);
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn tip(words: &[OsString], typed: &str) -> String {
    let root = Arguments::command();
    let (parent, path) = parent_of(&root, words, typed);
    let guess = format!("{path}{}", typed.to_lowercase());
    if let Some((_, tip)) = GUESSES.iter().find(|(guesses, _)| guesses.contains(&guess.as_str())) {
        return (*tip).to_owned();
    }
    let visible = parent.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name);
    match nearest(typed, visible).filter(|name| !DESTRUCTIVE.contains(name)) {
        Some(name) => format!("did you mean `pomona {path}{name}`?"),
        None if path.is_empty() => "`pomona help --all` lists every command".to_owned(),
        None => format!("`pomona help {}` lists its commands", path.trim_end()),
    }
}

/// The command that lacks the subcommand `typed`, and the words that lead to it, each with a space.
fn parent_of<'a>(root: &'a Command, words: &[OsString], typed: &str) -> (&'a Command, String) {
    let (mut parent, mut path) = (root, String::new());
    for word in words.iter().skip(1) {
        match parent.find_subcommand(word) {
            Some(command) => (parent, path) = (command, format!("{path}{} ", command.get_name())),
            None if word == typed => break,
            None => {}
        }
    }
    (parent, path)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{assert_parses, refusal};
    use super::*;

    /// The commands that the refusal of a line names.
    fn advised(line: &str) -> Vec<String> {
        let refusal = refusal(&format!("pomona {line}"));
        assert_eq!(refusal.matches("tip:").count(), 1, "{line}: {refusal}");
        refusal.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    /// Each command's words after `pomona`.
    fn all_commands(parent: &Command) -> Vec<Vec<String>> {
        let with_children = |command: &Command| {
            let rests = all_commands(command).into_iter().chain([Vec::new()]);
            rests.map(|rest| [vec![command.get_name().to_owned()], rest].concat()).collect::<Vec<_>>()
        };
        parent.get_subcommands().flat_map(with_children).collect()
    }

    #[test]
    fn guesses_and_typos_get_the_command_that_was_meant() {
        for (line, meant) in [
            ("serve", "up"),
            ("--json Serve --port 1", "up"),
            ("help dashboard", "page"),
            ("ui", "page"),
            ("show", "model show MODEL"),
            ("config get", "config show"),
            ("stauts", "status"),
            ("model serach qwen", "model search"),
            ("reset", "help --all"),
            ("key key", "help key"),
        ] {
            assert_eq!(advised(line)[0], format!("pomona {meant}"), "{line}");
        }
        assert_eq!(advised("restart")[..2], ["pomona down", "pomona up"]);
    }

    #[test]
    fn every_guess_is_no_command_and_its_tip_parses() {
        for guess in GUESSES.iter().flat_map(|(guesses, _)| guesses.iter()) {
            advised(guess).iter().for_each(|command| assert_parses(command));
        }
    }

    #[test]
    fn no_misspelling_leads_to_a_destructive_command() {
        let commands = all_commands(&Arguments::command());
        for name in DESTRUCTIVE {
            let named: Vec<_> = commands.iter().filter(|words| words.last().unwrap() == name).collect();
            assert!(!named.is_empty(), "{name} is no command");
            for words in named {
                let tips = advised(&format!("{}x", words.join(" ")));
                assert!(tips[0].starts_with("pomona help"), "{words:?}: {tips:?}");
            }
        }
    }
}
