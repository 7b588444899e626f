//! A machine outside the cluster that has only an invitation, or only the URL, a key and the root certificate.

use std::fs;
use std::path::Path;
use std::process::Command;

use pomona_tests::{MODEL, Machine, SOON, agent, eventually, invitation, programs};
use serde_json::Value;

/// Makes a machine's endpoints require TLS and keys from their next start, though they stay on loopback.
pub(crate) fn secure(machine: &mut Machine) {
    machine.set("POMONA_TLS_ISSUER", "cluster");
    machine.set("POMONA_REQUIRE_KEYS", "true");
}

/// Creates a key on a terminal, and pastes its invitation in this home folder. Returns all that the terminal showed.
pub(crate) fn invite(machine: &Machine, model: &str, home: &Path) -> String {
    eventually("the model is listed", SOON, || {
        let (is_up, models, _) = machine.pomona(&["models"]);
        is_up && models.contains(model) && machine.pomona(&["key", "list"]).0
    });
    let shown = crate::command::on_terminal(machine, "key create anna", "");
    let block = invitation::block(&shown);
    let value = |name: &str| block.lines().find_map(|line| line.strip_prefix(name)).unwrap().to_owned();
    // The invitation names a host on the network, where tests do not listen.
    let address = value("POMONA_URL=https://");
    let (host, _) = address.rsplit_once(':').unwrap();
    let (is_saved, printed) = shell(home, &block.replace(host, "localhost"));
    assert!(is_saved && printed.contains("The model is default."), "{printed}");
    get(machine, "/v1/ready", &value("POMONA_API_KEY="));
    shown
}

/// Asks the coordinator's endpoint until it accepts the key.
fn get(machine: &Machine, path: &str, key: &str) -> Value {
    let url = format!("http://127.0.0.1:{}{path}", machine.coordinator);
    let call = || agent().get(&url).header("x-api-key", key).call();
    eventually(path, SOON, || call().is_ok_and(|response| response.status() == 200));
    call().unwrap().body_mut().read_json().unwrap()
}

/// Runs lines on a machine that has the program, and nothing else of Pomona.
fn shell(home: &Path, lines: &str) -> (bool, String) {
    let path = format!("{}:/usr/bin:/bin", programs().display());
    let mut shell = Command::new("sh");
    shell.args(["-c", lines]).env_clear().env("HOME", home).env("PATH", path).current_dir(home);
    let output = shell.output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn list_run_and_batch_use_the_invitation(home: &Path) {
    fs::write(home.join("rows.csv"), "text\nHello\n").unwrap();
    let chat = format!("run {MODEL} --max-tokens 3 Hello");
    for (arguments, succeeds, words) in [
        ("list", true, MODEL),
        ("--json models", true, "\"usable_context\": 8192"),
        (chat.as_str(), true, ""),
        ("run nobody/nothing Hello", false, "ask its operator"),
        ("batch run rows.csv --prompt {text} --max-tokens 2", true, "Wrote 1 row"),
        ("batch list", true, "rows.csv"),
        ("batch list --all", false, "an operator's machine"),
        ("ps", false, "POMONA_URL serves only"),
        ("list --url ''", false, "a machine of the cluster"),
    ] {
        let (has_succeeded, printed) = shell(home, &format!("pomona-team/run pomona {arguments}"));
        assert!(has_succeeded == succeeds && printed.contains(words), "{arguments}: {printed}");
    }
}

/// The cluster's root is in `pomona.crt`, and stands for an authority that a company has installed.
fn installed_authorities_count_unless_cacert_names_one(home: &Path, origin: &str, key: &str) {
    let other = include_str!("../../common/upstream/tests/tls/ca.pem");
    fs::write(home.join("other.crt"), other).unwrap();
    fs::create_dir(home.join("store")).unwrap();
    fs::copy(home.join("pomona.crt"), home.join("store/office.pem")).unwrap();
    let run = |variables: &str, command: &str| {
        shell(home, &format!("POMONA_API_KEY={key} {variables} pomona {command} --url {origin}"))
    };

    for (variables, command, is_trusted) in [
        ("SSL_CERT_FILE=pomona.crt", "list", true),
        ("SSL_CERT_DIR=store SSL_CERT_FILE=missing.crt", "list", true),
        ("SSL_CERT_FILE=other.crt", "list", false),
        ("SSL_CERT_FILE=pomona.crt", "list --cacert other.crt", false),
    ] {
        let (has_succeeded, printed) = run(variables, command);
        let words = if is_trusted { MODEL } else { "--cacert FILE" };
        assert!(has_succeeded == is_trusted && printed.contains(words), "{variables} {command}: {printed}");
    }

    let launch = "--json launch claude --print --cacert pomona.crt >plan";
    let (is_planned, printed) = run("NODE_EXTRA_CA_CERTS=other.crt", launch);
    assert!(is_planned, "{printed}");
    let read = |file: &str| fs::read_to_string(home.join(file)).unwrap();
    let plan: Value = serde_json::from_str(&read("plan")).unwrap();
    let roots = read(plan["command"]["variables"]["NODE_EXTRA_CA_CERTS"].as_str().unwrap());
    assert!(roots.starts_with(&read("pomona.crt")) && roots.ends_with(other), "{roots}");
    assert_eq!(read("other.crt"), other);

    assert!(run("NODE_EXTRA_CA_CERTS=missing.crt", launch).0);
    let plan: Value = serde_json::from_str(&read("plan")).unwrap();
    let roots = read(plan["command"]["variables"]["NODE_EXTRA_CA_CERTS"].as_str().unwrap());
    assert_eq!(roots, read("pomona.crt"));
}

#[test]
fn an_invitation_or_flags_connect_chat_and_launch_over_tls() {
    let (mut desk, home) = (Machine::empty(), tempfile::tempdir().unwrap());
    desk.pull_model();
    secure(&mut desk);
    desk.start_up("echo:1");
    let shown = invite(&desk, MODEL, home.path());
    let alias_note = format!("ask for `default`, which is {MODEL} now");
    for note in ["pomona listen --http", "usable context of 8192 tokens", alias_note.as_str()] {
        assert!(shown.contains(note), "{shown}");
    }
    let run = |line: &str| shell(home.path(), line);
    let (has_answer, printed) = run("pomona-team/run pomona chat --max-tokens 3 Hello");
    assert!(has_answer && !printed.trim().is_empty(), "{printed}");

    let (_, refusal) = run("pomona-team/run pomona chat --model nothing Hello");
    assert!(refusal.contains(MODEL), "{refusal}");

    list_run_and_batch_use_the_invitation(home.path());

    let piped = desk.pomona(&["key", "create", "piped"]).1;
    assert!(piped.ends_with("Keep it secret.\n"), "{piped}");
    let key = piped.split_whitespace().find(|word| word.starts_with("sk-pomona-")).unwrap();
    let offered = get(&desk, "/page/root", key);
    let (_, root, advice) = desk.pomona(&["tls", "root"]);
    let fingerprint = offered["fingerprint"].as_str().unwrap();
    assert!(offered["certificate"] == root && advice.contains(fingerprint), "{offered} {advice}");
    fs::write(home.path().join("pomona.crt"), root).unwrap();
    let of_key = "openssl x509 -in pomona.crt -pubkey -noout | openssl pkey -pubin -outform der | openssl dgst -sha256";
    assert!(run(of_key).1.contains(fingerprint));

    let origin = format!("https://127.0.0.1:{}", desk.coordinator);
    installed_authorities_count_unless_cacert_names_one(home.path(), &origin, key);
    let launch = |key: &str, flags: &str| {
        run(&format!(
            "POMONA_API_KEY={key} pomona --json launch codex --print --url {origin}/v1 {flags} >plan"
        ))
    };
    let (is_planned, printed) = launch(key, "--cacert pomona.crt");
    assert!(is_planned, "{printed}");
    let plan: Value = serde_json::from_slice(&fs::read(home.path().join("plan")).unwrap()).unwrap();
    assert!(plan["endpoint"] == origin && plan["model"] == MODEL, "{plan}");
    let trusted = Path::new(plan["command"]["variables"]["CODEX_CA_CERTIFICATE"].as_str().unwrap());
    assert!(trusted.is_absolute() && trusted.exists(), "{plan}");
    for (key, flags, remedy) in [
        (key, "", "--cacert FILE"),
        (key, "--cacert pomona-team/run", "has no certificate"),
        (key, "--cacert pomona.crt --model nothing", MODEL),
        ("", "--cacert pomona.crt", "ask its operator for a key"),
    ] {
        let (is_planned, printed) = launch(key, flags);
        assert!(!is_planned && printed.contains(remedy), "{flags}: {printed}");
    }
}
