use pomona_common::{Class, MachineRole};

use super::*;

#[path = "../../../../tests/src/manual.rs"]
#[expect(unreachable_pub, reason = "it is public in the crate of the tests")]
mod manual;

pub(super) fn refusal(line: &str) -> String {
    let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
    try_parse(&words).unwrap_err().to_string()
}

#[test]
fn every_visible_command_is_in_exactly_one_group() {
    let command = without_hidden();
    let mut visible: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    visible.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(visible, grouped);
}

#[test]
fn short_help_fits_one_screen_and_names_real_commands() {
    let help = refusal("pomona --help");
    for line in ["pomona", "pomona help", "pomona -h"] {
        assert_eq!(refusal(line), help, "{line}");
    }
    assert!(help.lines().count() <= 24, "{help}");
    let mut lines = help.lines().filter(|line| !line.starts_with("Manual: "));
    assert!(lines.all(|line| line.chars().count() <= 80), "{help}");
    assert!(help.contains("help --all") && !help.contains("POMONA_"), "{help}");
    for (name, _) in FIRST_DAY {
        assert_parses(&format!("pomona {name}"));
    }
    EXAMPLE.lines().for_each(assert_parses);
    assert!(help.contains("\n  node add  "), "{help}");
    for command in ["pomona token create", "pomona key create NAME"] {
        assert!(help.contains(command), "{help}");
        assert_parses(command);
    }
    let means_nothing_to_a_shell = |sign: char| sign.is_ascii_alphanumeric() || " -\n".contains(sign);
    assert!(EXAMPLE.chars().all(means_nothing_to_a_shell), "{EXAMPLE}");
}

#[test]
fn help_all_lists_every_command_under_its_heading() {
    let help = refusal("pomona help --all");
    assert_eq!(refusal("pomona --help --all"), help);
    let mut rest = help.as_str();
    for (heading, names) in GROUPS {
        let commands = names.iter().map(|name| format!("\n  {name} "));
        for part in [format!("{heading}:")].into_iter().chain(commands) {
            rest = rest.split_once(&part).expect(&part).1;
        }
    }
    assert!(rest.contains("--config") && !help.contains("echo-engine"), "{help}");
}

#[test]
fn help_all_gives_local_clients_the_url_that_status_does() {
    let help = refusal("pomona help --all");
    assert!(help.contains("http://127.0.0.1:7710/v1") && !help.contains("127.0.0.1:7711"), "{help}");
}

#[test]
fn commands_outside_the_short_help_have_help_suggestions_and_completions() {
    assert!(refusal("pomona help model place").contains("--replicas"));
    assert!(refusal("pomona model remove --help --all").contains("--partial"));
    assert!(refusal("pomona falback").contains("`pomona fallback`"));
    let script = completions(clap_complete::Shell::Fish);
    for name in GROUPS.iter().flat_map(|(_, names)| names.iter()) {
        assert!(script.contains(&format!("-a \"{name}\"")), "{name}");
    }
}

#[test]
fn roles_and_classes_complete_to_their_values() {
    let script = completions(clap_complete::Shell::Zsh);
    let roles = MachineRole::ALL.map(|role| role.to_string()).join(" ");
    let classes = Class::ALL.map(Class::as_str).join(" ") + " any";
    let pools = format!("{roles} any");
    for (flag, values) in
        [("--role=", &roles), ("--class=", &classes), ("--allow-class=", &classes), ("--pool=", &pools)]
    {
        let lines: Vec<_> = script.lines().filter(|line| line.contains(flag)).collect();
        let has_values = |line: &&str| line.contains(&format!(":({values})"));
        assert!(!lines.is_empty() && lines.iter().all(has_values), "{flag} {lines:#?}");
    }
    assert!(script.contains(":(laptop rack)"));
}

/// Each line of the file is a command with its flags. Lines and flags may be added, and never removed.
#[test]
fn every_promised_command_and_flag_is_still_accepted() {
    for line in include_str!("promised.txt").lines() {
        let (flags, command): (Vec<&str>, Vec<&str>) =
            line.split(' ').partition(|word| word.starts_with('-'));
        assert_parses(&command.join(" "));
        for flag in flags {
            let words = command.iter().copied().chain([flag]);
            // It may lack a value or another argument, but is not unknown.
            let refused = try_parse(&words.map(OsString::from).collect::<Vec<_>>()).err();
            let kind = refused.map(|error| error.kind());
            assert_ne!(kind, Some(ErrorKind::UnknownArgument), "{command:?} {flag}");
        }
    }
}

#[test]
fn the_manual_is_found_beside_an_installed_or_a_built_program() {
    let prefix = tempfile::tempdir().unwrap();
    for (program, docs) in [
        ("usr/libexec/pomona/pomona", "usr/share/doc/pomona/docs"),
        ("clone/target/release/pomona", "clone/docs"),
    ] {
        let (program, docs) = (prefix.path().join(program), prefix.path().join(docs));
        assert_eq!(manual_of(&program), None);
        std::fs::create_dir_all(docs.join("start")).unwrap();
        std::fs::write(docs.join("start/guide.md"), "").unwrap();
        assert_eq!(manual_of(&program), Some(docs.join("README.md")));
    }
}

/// A trailing `--help` lets clap check every word before it, also in commands with placeholders.
pub(super) fn assert_parses(command: &str) {
    let words = command.split(['\'', '"']).enumerate().flat_map(|(index, part)| match index % 2 {
        0 => part.split_whitespace().collect::<Vec<_>>(),
        _ => vec![part],
    });
    let words = words.take_while(|word| !matches!(*word, ">" | "<" | "|" | "&" | "&&" | "--" | "…"));
    let mut words: Vec<_> = words.collect();
    if words.get(1) != Some(&"help") {
        words.push("--help");
    }
    let error = try_parse(&words.into_iter().map(OsString::from).collect::<Vec<_>>()).unwrap_err();
    let is_accepted = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    assert!(is_accepted, "`{command}`: {error}");
}

#[test]
fn commands_in_the_manual_parse() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut commands = manual::commands(&root);
    commands.retain(|command| command.starts_with("pomona "));
    assert!(commands.len() > 50, "{commands:?}");
    for command in commands {
        assert_parses(&command);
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
