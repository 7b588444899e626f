//! The `pomona` command.

use std::io::Write;
use std::process::{Command, Stdio};

use pomona_tests::{Cluster, MODEL, Machine, SOON, eventually, greedy, post_to, programs};
use serde_json::{Value, json};

use crate::coordinators::founder;

#[test]
fn commands_show_chat_and_remove() {
    // The host's name may be of any length.
    let cluster = Cluster::configured("echo", "[node]\nname = \"desk\"\n");
    assert_eq!(cluster.json(&["status"])["loaded"][0], MODEL);
    assert_eq!(cluster.json(&["nodes"])[0]["connected"], true);
    let listed = cluster.json(&["models"]);
    assert_eq!(listed[0]["name"], MODEL);
    assert_eq!(listed[0]["task"], "chat");
    assert_eq!(cluster.json(&["model", "list"])[0]["name"], MODEL);
    for arguments in [&["status"][..], &["nodes"], &["models"], &["model", "list"]] {
        let (ok, out, _) = cluster.pomona(arguments);
        assert!(ok && !out.is_empty());
        // Only a test's readings have this label, which widens their columns.
        let width = 140 + out.matches(" (scripted)").map(str::len).sum::<usize>();
        assert!(out.lines().all(|line| line.chars().count() <= width), "{out}");
    }
    let (ok, out, errors) = cluster.pomona(&["chat", "Hello", "--max-tokens", "5"]);
    assert!(ok && !out.trim().is_empty(), "{errors}");
    let (ok, _, errors) = cluster.pomona(&["chat", "Hello", "--model", "nobody"]);
    assert!(!ok && errors.contains("nobody"), "{errors}");

    let (ok, _, errors) = cluster.pomona(&["model", "remove", MODEL]);
    assert!(ok, "{errors}");
    eventually("the model is gone", SOON, || cluster.json(&["models"]).as_array().is_none_or(Vec::is_empty));
}

#[test]
fn a_wrong_configuration_exits_64_with_every_problem_before_a_port_is_opened() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pomona.toml");
    std::fs::write(&file, "colour = 3\n[engine.batch]\nwindow_ms = \"long\"\n[http]\nnode = \"here\"\n")
        .unwrap();
    let output = Command::new(programs().join("pomona"))
        .args(["--config", file.to_str().unwrap(), "up"])
        .env("POMONA_STATE", folder.path().join("state"))
        .env("MLX_BATCH_MAX_BATCH_SIZE", "-1")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(64), "{errors}");
    for word in ["colour", "window_ms", "http.node", "MLX_BATCH_MAX_BATCH_SIZE", "4 problems"] {
        assert!(errors.contains(word), "{word}: {errors}");
    }
    assert!(!folder.path().join("state").exists(), "nothing was opened");
}

#[test]
fn commands_without_a_cluster_print_a_hint() {
    let output = Machine::empty().command(&["status"]).output().unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("pomona up"));
}

/// Every file is sound by itself: only the engine knows which shapes go together.
#[test]
fn a_model_that_the_engine_cannot_load_is_not_stored() {
    let machine = Machine::empty();
    machine.pull_model();
    let (models, folder) = (machine.path("node/models"), machine.path("other"));
    std::fs::create_dir(&folder).unwrap();
    for file in std::fs::read_dir(models.join(MODEL)).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), folder.join(file.file_name())).unwrap();
    }
    let config = std::fs::read(folder.join("config.json")).unwrap();
    let mut config: Value = serde_json::from_slice(&config).unwrap();
    config["intermediate_size"] = 1600.into();
    std::fs::write(folder.join("config.json"), config.to_string()).unwrap();
    let pull = ["model", "pull", "--name", "other", folder.to_str().unwrap()];
    let (ok, _, errors) = machine.pomona(&pull);
    assert!(!ok && errors.contains("cannot load") && errors.contains("1600"), "{errors}");
    let (_, listed, _) = machine.pomona(&["model", "list"]);
    assert!(listed.contains(MODEL) && !listed.contains("other"), "{listed}");
}

#[test]
fn an_import_from_ollama_answers_with_its_modelfiles_defaults() {
    let mut machine = Machine::empty();
    let store = machine.path("ollama");
    let manifest = store.join("manifests/registry.ollama.ai/library/pirate/latest");
    std::fs::create_dir_all(manifest.parent().unwrap()).unwrap();
    std::fs::create_dir(store.join("blobs")).unwrap();
    let weights = std::fs::read(pomona_tests::gguf()).unwrap();
    let layers = [("model", &weights[..]), ("system", b"Be a pirate."), ("params", br#"{"num_predict":3}"#)];
    let layers = layers.map(|(kind, content)| {
        let digits = pomona_common::hex::encode(kind);
        std::fs::write(store.join(format!("blobs/sha256-{digits}")), content).unwrap();
        json!({ "mediaType": format!("application/vnd.ollama.image.{kind}"), "digest": format!("sha256:{digits}") })
    });
    std::fs::write(manifest, json!({ "layers": layers }).to_string()).unwrap();
    machine.set("OLLAMA_MODELS", store.to_string_lossy());
    let (ok, _, errors) = machine.pomona(&["pull", "ollama:pirate", "--name", "pirate"]);
    assert!(ok, "{errors}");
    machine.start_node("echo");
    eventually("it answers", SOON, || pomona_tests::get_from(machine.node, "/v1/ready").0 == 200);

    let usage = |messages: &[(&str, &str)]| {
        let messages: Vec<_> =
            messages.iter().map(|(role, text)| json!({ "role": role, "content": text })).collect();
        let body = json!({ "model": "pirate", "messages": messages });
        let (status, answer) = post_to(machine.node, "/v1/chat/completions", &body);
        assert_eq!(status, 200, "{answer}");
        ["prompt_tokens", "completion_tokens"].map(|count| answer["usage"][count].as_u64().unwrap())
    };
    let [prompt, answer] = usage(&[("user", "Hi")]);
    assert_eq!([prompt, 3], [usage(&[("system", "Be a pirate."), ("user", "Hi")])[0], answer]);
    assert!(usage(&[("system", "B"), ("user", "Hi")])[0] < prompt);
}

#[test]
fn a_partial_download_is_listed_and_removed() {
    let machine = Machine::empty();
    let partial = machine.path("node/models/team--big-Q8_0.partial");
    std::fs::create_dir_all(&partial).unwrap();
    std::fs::write(partial.join("big-Q8_0.gguf"), "GGUF").unwrap();
    let (_, listed, _) = machine.pomona(&["model", "list"]);
    assert!(listed.contains("team/big-Q8_0") && listed.contains("partial"), "{listed}");
    assert_eq!(machine.json(&["model", "list"]).as_array().map(Vec::len), Some(0));
    assert_eq!(machine.json(&["model", "list", "--partial"])[0]["name"], "team/big-Q8_0");
    let remove = ["model", "remove", "hf.co/team/big:Q8_0"];
    assert!(machine.pomona(&remove).0 && !partial.exists());
    let (ok, _, errors) = machine.pomona(&remove);
    assert!(ok && errors.contains("is not stored"), "{errors}");
}

#[test]
fn removing_a_revision_keeps_the_stored_model() {
    let machine = Machine::empty();
    let stored = machine.path("node/models/team--big");
    let partial = machine.path("node/models/team--big.partial");
    for folder in [&stored, &partial] {
        std::fs::create_dir_all(folder).unwrap();
        std::fs::write(folder.join("config.json"), "{}").unwrap();
    }
    for source in ["team/big@v2", "hf.co/team/big/tree/v2"] {
        let (ok, _, errors) = machine.pomona(&["model", "remove", source]);
        assert!(!ok && errors.contains("--partial"), "{errors}");
    }
    let (ok, _, errors) = machine.pomona(&["model", "remove", "--partial", "team/big@v2"]);
    assert!(ok && stored.exists() && !partial.exists(), "{errors}");
}

#[test]
fn failed_start_creates_no_cluster() {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE", "none");
    for port in [machine.coordinator, machine.node] {
        let _taken = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        let (ok, _, errors) = machine.pomona(&["up"]);
        assert!(!ok && errors.contains("cannot listen"), "{errors}");
        assert!(!machine.path("cluster").exists() && !machine.path("coordinator").exists());
    }
}

#[test]
fn another_shell_sees_the_settings_of_the_running_process() {
    let mut machine = founder();
    let in_plain_shell = |machine: &Machine, arguments: &[&str]| {
        let mut command = machine.command(arguments);
        let output = command.env_remove("POMONA_QUIC").env_remove("POMONA_COORDINATOR_HTTP").output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let print = ["coordinator", "install-service", "--print"];
    assert!(in_plain_shell(&machine, &print).contains(&machine.quic()));
    let diagnosis = in_plain_shell(&machine, &["doctor"]);
    assert!(diagnosis.contains(&format!(":{}", machine.coordinator)), "{diagnosis}");
    machine.kill();
    assert!(!in_plain_shell(&machine, &print).contains(&machine.quic()));
}

#[test]
#[ignore = "needs network namespaces"]
fn a_token_names_the_address_of_a_network_without_a_default_route() {
    let mut lan = pomona_tests::lan::Lan::new();
    let mut machine = Machine::on_lan(&lan.host("10.77.0.10"));
    assert!(machine.program("ip").args(["route", "del", "default"]).status().unwrap().success());
    machine.start_coordinator();
    assert_eq!(machine.json(&["token", "create"])["coordinator"], "10.77.0.10:7712");
}

#[test]
fn a_model_pulled_on_a_coordinator_without_a_node_reaches_the_rack() {
    let coordinator = founder();
    coordinator.pull_model_as(MODEL);
    eventually("it is in the catalogue", SOON, || coordinator.json(&["models"])[0]["name"] == MODEL);
    let mut rack = Machine::empty();
    rack.join(&coordinator, &["token", "create", "--role", "rack"]);
    rack.start_node("echo");
    coordinator.json(&["model", "place", MODEL, "--replicas", "1"]);
    eventually("the rack answers", SOON, || {
        post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 3)).0 == 200
    });
}

#[test]
fn output_fits_80_columns_and_pipes() {
    const NAME: &str = "rented-mini-in-frankfurt-17";
    let coordinator = founder();
    let node = crate::offload::node(&coordinator, NAME, "rented", "echo", None);
    eventually("it has its model", SOON, || coordinator.json(&["node", "list"])[0]["state"] == "idle");
    let table = on_terminal(&coordinator, "nodes", "");
    assert!(table.lines().count() == 3 && table.lines().all(|line| line.chars().count() <= 80), "{table}");
    assert!([NAME, "VERSION"].iter().all(|word| table.contains(word)), "{table}");
    for (command, value) in
        [(["slo", "show"], " 800 "), (["knobs", "show"], " 256 "), (["gates", "rules"], " 2.8 ")]
    {
        let (_, shown, _) = coordinator.pomona(&command);
        assert!(shown.contains(value), "{shown}");
    }
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let piped = node.command(&["model", "list"]).stdout(closed).output().unwrap();
    assert!(piped.status.success() && piped.stderr.is_empty(), "{piped:?}");
    let revoke = format!("node revoke {NAME}");
    assert!(on_terminal(&coordinator, &revoke, "n\n").contains("nothing was changed"));
    assert!(on_terminal(&coordinator, &revoke, "y\n").contains("is removed, and its identity is revoked"));
}

/// Runs a command on a terminal of 80 columns, and returns what that shows.
pub(crate) fn on_terminal(machine: &Machine, arguments: &str, typed: &str) -> String {
    let settings = machine.command(&[]);
    let mut terminal = machine
        .program("python3")
        .arg(pomona_tests::root().join("tests/e2e/on_terminal.py"))
        .args(["sh", "-c"])
        .arg(format!("stty cols 80 rows 24; \"$0\" {arguments}"))
        .arg(programs().join("pomona"))
        .envs(settings.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    terminal.stdin.take().unwrap().write_all(typed.as_bytes()).unwrap();
    String::from_utf8(terminal.wait_with_output().unwrap().stdout).unwrap()
}
