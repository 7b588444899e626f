use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::tools::codex::{folder_arguments, profile_arguments};

const ORIGIN: &str = "https://desk.local:7711";
const PEM: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

fn target(origin: &str) -> Target {
    Target { origin: origin.into(), model: "org/coder".into(), context: 64_000, has_vision: false }
}

fn shell(home: &TempDir, lines: &str) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-c", lines]).env_clear().env("HOME", home.path()).current_dir(home.path());
    shell.env("PATH", format!("{}/bin:/usr/bin:/bin", home.path().display()));
    let output = shell.env("ANTHROPIC_API_KEY", "own-key").output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{lines}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A home with stand-ins for the agents, after the paste. Returns the variables that its shell then has.
fn pasted(origin: &str, root: Option<&str>) -> (TempDir, String) {
    pasted_for_all(&[origin], root)
}

fn pasted_for_all(origins: &[&str], root: Option<&str>) -> (TempDir, String) {
    let home = tempfile::tempdir().unwrap();
    let stand_in = r#"printf '%s\n' '#!/bin/sh' 'printf "<%s>\n" "$@"; env' > bin/$name"#;
    let curl = r#"printf '%s\n' '#!/bin/sh' 'echo "$@" >> probes; for url; do :; done; grep -s "^$url " answers | cut -d" " -f2' > bin/curl"#;
    shell(
        &home,
        &format!("mkdir bin; for name in claude codex opencode; do {stand_in}; done; {curl}; chmod +x bin/*"),
    );
    let invitation = Invitation { block: block(origins, root, Some(&target(origins[0]))), notes: Vec::new() };
    let printed = shell(&home, &format!("{}\nenv", invitation.with_secret("sk-secret")));
    (home, printed)
}

#[test]
fn key_and_root_reach_only_the_command_behind_the_script() {
    let (home, printed) = pasted(ORIGIN, Some(PEM));
    assert!(printed.contains("org/coder") && !printed.contains("sk-secret"), "{printed}");
    assert!(!printed.contains("root.crt"), "{printed}");
    let root = home.path().join("pomona-team/root.crt");
    assert_eq!(fs::read_to_string(&root).unwrap(), PEM);
    let mode = fs::metadata(home.path().join("pomona-team/run")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    let got = shell(&home, "~/pomona-team/run env");
    for line in [
        format!("OPENAI_BASE_URL={ORIGIN}/v1"),
        format!("SSL_CERT_FILE={}", root.display()),
        "ANTHROPIC_API_KEY=sk-secret".to_owned(),
        "no_proxy=desk.local,".to_owned(),
        "OPENAI_AGENTS_DISABLE_TRACING=1".to_owned(),
    ] {
        assert!(got.lines().any(|one| one == line), "{line}: {got}");
    }
    let got = shell(&home, "OPENAI_AGENTS_DISABLE_TRACING=0 ~/pomona-team/run env");
    assert!(got.contains("OPENAI_AGENTS_DISABLE_TRACING=0"), "{got}");
}

#[test]
fn codex_has_the_users_settings_and_hooks_and_its_own_conversations() {
    let (home, _) = pasted(ORIGIN, None);
    let users = home.path().canonicalize().unwrap().join(".codex");
    fs::create_dir_all(users.join("sessions")).unwrap();
    let settings = format!("[hooks.state.\"{}/hooks.json:0\"]\ntrusted_hash = \"abc\"\n", users.display());
    fs::write(users.join("config.toml"), &settings).unwrap();
    let earlier = r#"{"model_provider":"pomona-launch"}"#;
    fs::write(users.join("sessions/old"), earlier).unwrap();
    fs::write(users.join("sessions/of a cloud"), format!("{{}}\n{earlier}")).unwrap();

    let got = shell(&home, "~/pomona-team/run codex");
    assert!(got.contains(r#"/pomona-team/codex/hooks.json:0"={trusted_hash = "abc"}}>"#), "{got}");
    let got = shell(
        &home,
        "cd pomona-team/codex; printf + >>sessions/old; ../run codex >/dev/null; cat sessions/* config.toml",
    );
    assert_eq!(got, format!("{earlier}+{settings}"));
    assert_eq!(fs::read_to_string(users.join("sessions/old")).unwrap(), earlier);

    let also_trusted_there =
        format!("enabled = false\n{}", settings.replace("/.codex/", "/pomona-team/codex/"));
    for lines in ["enabled = false # \"noisy\"", "  enabled=false", &also_trusted_there] {
        fs::write(users.join("config.toml"), format!("{settings}{lines}\n")).unwrap();
        let got = shell(&home, "~/pomona-team/run codex");
        assert!(got.contains(r#"/codex/hooks.json:0"={enabled = false}}>"#), "{lines}: {got}");
    }
}

#[test]
fn agents_get_the_settings_of_launch_and_their_commands_keep_the_usual_roots() {
    let (home, _) = pasted(ORIGIN, Some(PEM));
    for tool in Tool::ALL {
        let got = shell(&home, &format!("~/pomona-team/run bin/{} 'a b'", tool.program()));
        let mut launch = tool.default_invocation(&target(ORIGIN));
        if tool == Tool::Codex {
            let folder = format!("{}/pomona-team/codex", home.path().display());
            launch.arguments.extend(folder_arguments(&folder, "{}"));
            launch.arguments.extend(profile_arguments(&[]));
            launch.variables.insert("CODEX_HOME", folder);
        }
        let arguments: Vec<_> = launch.arguments.iter().map(|argument| format!("<{argument}>\n")).collect();
        assert!(got.starts_with(&format!("{}<a b>\n", arguments.concat())), "{got}");
        let mut variables = launch.variables;
        variables.insert(launch.key_variable, "sk-secret".into());
        variables.insert(tool.root_variable(), format!("{}/pomona-team/root.crt", home.path().display()));
        for (name, value) in variables {
            assert!(got.contains(&format!("\n{name}={value}\n")), "{name}: {got}");
        }
        assert!(!got.contains("SSL_CERT_FILE"), "{got}");
        assert_eq!(got.contains("own-key"), tool != Tool::Claude, "{got}");
    }
}

#[test]
fn the_users_own_authorities_stay_beside_the_root() {
    let (home, _) = pasted(ORIGIN, Some(PEM));
    let (own, company) = (home.path().join("our ca.pem"), PEM.replace("AAAA", "BBBB"));
    fs::write(&own, &company).unwrap();

    let agents = Tool::ALL.map(|tool| (tool.program(), tool.root_variable()));
    for (program, variable) in agents.into_iter().chain(ROOT_VARIABLES.map(|name| ("env", name))) {
        for (file, expected) in [("our ca.pem", format!("{PEM}{company}")), ("gone.pem", PEM.to_owned())] {
            let got = shell(&home, &format!("{variable}='{file}' ~/pomona-team/run {program}"));
            let path = got.lines().find_map(|line| line.strip_prefix(variable)?.strip_prefix('=')).unwrap();
            assert_eq!(fs::read_to_string(path).unwrap(), expected, "{program} {variable}");
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }
    assert_eq!(fs::read_to_string(own).unwrap(), company);
}

#[test]
fn without_a_root_the_usual_ones_stay() {
    let (home, _) = pasted("http://10.0.0.2:7711", None);
    for command in ["env", "claude", "codex"] {
        let got = shell(&home, &format!("~/pomona-team/run {command}"));
        assert!(!got.replace("_CACHE", "").contains("_CA") && !got.contains("SSL_"), "{got}");
    }
}

#[test]
fn names_stay_text() {
    let names = ["Jo's Mac", "$(touch made)", "`touch made`", "a;touch made", "[fd00::1]", "YOUR_KEY"];
    for name in names.into_iter().chain(["a\nEND\ntouch made\nINVITATION\ntouch made\n"]) {
        let (home, _) = pasted(&format!("https://{name}:7711"), Some(PEM));
        let url = format!("https://{}:7711", name.replace('\n', ""));
        let got = shell(&home, "~/pomona-team/run claude");
        assert!(got.contains(&format!("\nANTHROPIC_BASE_URL={url}\n")), "{got}");
        assert!(got.contains(&format!("\nPOMONA_URL={url}\n")), "{got}");
        assert_eq!(shell(&home, "find . -name made"), "", "{name}");
    }
}

#[test]
fn codex_gets_a_profile_only_for_a_session_on_the_terminal_without_the_users_own() {
    let (home, _) = pasted(ORIGIN, None);
    for (line, has_profile) in [
        ("", true),
        ("resume --last", true),
        ("-m other reviewer", true),
        ("-C app", true),
        ("app-server", false),
        ("-c a=1 exec Hi", false),
        ("--profile=work", false),
        ("resume -p work", false),
    ] {
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        assert_eq!(!profile_arguments(&words).is_empty(), has_profile, "{line}");
        let got = shell(&home, &format!("~/pomona-team/run codex {line}"));
        assert_eq!(got.contains("<--profile>\n<pomona-launch>"), has_profile, "{line}");
    }
}

#[test]
fn claude_keeps_its_context_beside_the_users_settings_and_says_what_it_loses() {
    let (home, _) = pasted(ORIGIN, None);
    for (arguments, has_own) in [("--settings a.json", true), ("--settings={}", true), ("-p Hi", false)] {
        let got = shell(&home, &format!("~/pomona-team/run claude {arguments} 2>&1"));
        let signs = ["\nCLAUDE_CODE_MAX_CONTEXT_TOKENS=64000\n", "warning: your --settings"];
        assert_eq!(signs.map(|sign| got.contains(sign)), [has_own; 2], "{arguments}: {got}");
    }
}

#[test]
fn the_script_takes_the_first_endpoint_that_serves_and_probes_without_the_key() {
    let origins = ["https://a:1", "https://b:1", "https://c:1"];
    let (home, _) = pasted_for_all(&origins, Some(PEM));

    for (statuses, chosen) in
        [(["401", "401", "401"], 0), (["000", "503", "401"], 2), (["000", "000", "000"], 0)]
    {
        let answers =
            origins.iter().zip(statuses).map(|(origin, status)| format!("{origin}/v1/models {status}\n"));
        fs::write(home.path().join("answers"), answers.collect::<Vec<_>>().concat()).unwrap();

        for program in ["claude", "codex", "opencode", "env"] {
            let got = shell(&home, &format!("~/pomona-team/run {program}"));
            let named: Vec<_> = origins.iter().filter(|origin| got.contains(*origin)).collect();
            assert_eq!(named, [&origins[chosen]], "{program}: {got}");
            assert!(!got.contains(CHOSEN_URL) && got.contains("no_proxy=a,b,c,"), "{got}");
        }
    }
    assert!(!fs::read_to_string(home.path().join("probes")).unwrap().contains("sk-secret"));
}
