//! Settings last: the default file, `pomona config`, and TLS across restarts.

use std::fs;

use pomona_tests::{Machine, SOON, eventually, get_from};
use serde_json::{Value, json};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

fn setting(machine: &Machine, key: &str) -> Value {
    let shown = machine.json(&["config"]);
    let mut settings = shown["settings"].as_array().unwrap().iter();
    settings.find(|setting| setting["key"] == key).unwrap().clone()
}

/// Whether the coordinator's and the node's endpoint answer over TLS that the cluster's root verifies.
fn serve_tls(machine: &Machine) -> [bool; 2] {
    let root = machine.pomona(&["tls", "root"]).1;
    let roots = RootCerts::new_with_certs(&[Certificate::from_pem(root.as_bytes()).unwrap()]);
    let agent: ureq::Agent = ureq::Agent::config_builder()
        .tls_config(
            TlsConfig::builder()
                .unversioned_rustls_crypto_provider(pomona_link::crypto_provider())
                .root_certs(roots)
                .build(),
        )
        .timeout_global(Some(SOON))
        .proxy(None)
        .build()
        .into();
    [machine.coordinator, machine.node].map(|port| {
        assert_eq!(get_from(port, "/healthz").0, 200);
        let url = format!("https://localhost:{port}/healthz");
        agent.get(url).call().is_ok()
    })
}

#[test]
fn the_default_file_is_changed_read_and_mended() {
    let mut machine = Machine::empty();
    let path = machine.path("config.toml");
    assert_eq!(machine.json(&["config", "path"])["file"], path.to_str().unwrap());
    fs::write(&path, "# Ours.\n[node]\nofload = false\n").unwrap();
    let (ok, _, errors) = machine.pomona(&["status"]);
    assert!(!ok && errors.contains("config.toml"), "{errors}");
    let (ok, out, errors) = machine.pomona(&["config"]);
    assert!(!ok && out.contains("node.offload") && errors.contains("node.ofload"), "{errors}");
    machine.json(&["config", "unset", "node.ofload"]);
    assert_eq!(machine.json(&["config", "set", "node.name", "first"])["restart"], false);
    let written = "# Ours.\n[node]\nname = \"first\"\n";
    for (key, value, advice) in [
        ("node.nmae", "a", "`node.name`"),
        ("probe.interval_ms", "1", "100 to 60000"),
        ("tls.key", "/a.key", "both or neither"),
    ] {
        let (ok, _, errors) = machine.pomona(&["config", "set", key, value]);
        assert!(!ok && errors.contains(advice), "{errors}");
        assert_eq!(fs::read_to_string(&path).unwrap(), written);
    }

    machine.start_up("echo");
    eventually("the node has the file's name", SOON, || machine.pomona(&["nodes"]).1.contains("first"));
    let saved = machine.json(&["config", "set", "node.name", "second"]);
    assert_eq!(saved["restart"], true);
    let remedy = saved["notes"][0].as_str().unwrap().split('`').nth(1).unwrap().replace('\'', "");
    assert!(machine.pomona(&remedy.split(' ').skip(1).collect::<Vec<_>>()).0, "{remedy}");
    assert!(machine.pomona(&["nodes"]).1.contains("second"));
    let (ok, _, errors) = machine.pomona(&["config", "set", "tls.certificate", "/none", "tls.key", "/none"]);
    assert!(!ok && errors.contains("would not start again"), "{errors}");
    let name = setting(&machine, "node.name");
    assert_eq!([&name["value"], &name["source"], &name["running"]["node"]], ["second", "file", "first"]);
    let (_, out, _) = machine.pomona(&["config", "set", "engine.kind", "none"]);
    assert!(out.contains("POMONA_ENGINE overrides engine.kind in the running node"), "{out}");
    machine.stop();
    machine.start_up("echo");
    assert_eq!(setting(&machine, "node.name")["running"], json!({}));
}

#[test]
fn tls_outlasts_its_variable_until_it_is_turned_off() {
    let mut machine = Machine::empty();
    machine.set("POMONA_TLS_ISSUER", "cluster");
    machine.start_up("echo");
    assert_eq!(serve_tls(&machine), [true, true]);
    let no_tls = ["listen", "--http", "--off", "--no-tls"];
    let (ok, _, errors) = machine.pomona(&no_tls);
    assert!(!ok && errors.contains("TLS is configured"), "{errors}");
    machine.stop();

    machine.set("POMONA_TLS_ISSUER", "");
    machine.start_up("echo");
    assert_eq!(serve_tls(&machine), [true, true]);
    assert!(machine.log().contains(&no_tls.join(" ")));
    assert_eq!(setting(&machine, "tls.issuer")["source"], "remembered");

    machine.json(&no_tls);
    assert_eq!(serve_tls(&machine), [false, true]);
    machine.stop();
    machine.start_up("echo");
    assert_eq!(serve_tls(&machine), [false, false]);
}

#[test]
fn listen_turns_tls_on_at_once_and_for_later_starts() {
    let mut machine = Machine::empty();
    machine.start_up("echo");
    let (ok, _, errors) = machine.pomona(&["listen", "--http", "--tls"]);
    assert!(!ok && errors.contains("key create"), "{errors}");
    assert_eq!(serve_tls(&machine), [false, false]);
    for _ in 0..2 {
        machine.json(&["listen", "--http", "--off", "--tls"]);
        assert_eq!(serve_tls(&machine), [true, false]);
    }
    machine.stop();
    machine.start_up("echo");
    assert_eq!(serve_tls(&machine), [true, false]);
    assert_eq!(setting(&machine, "tls.issuer")["source"], "pomona listen");
    assert!(!machine.log().contains("--no-tls"));
}
