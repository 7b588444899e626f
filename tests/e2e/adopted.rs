//! Servers of other programs as a node's engine: another cluster stands for one in every run, and mlx_lm.server, the
//! real one, in full ones.

mod group;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pomona_rig::sensors;
use pomona_rig::servers::{self, Server};
use pomona_rig::{Process, events, python};
use pomona_tests::{
    Cluster, MODEL, Machine, SOON, agent, eventually, free_port, get_from, greedy, installed, post_to,
    stream_from,
};
use serde_json::{Value, json};

/// Work is shed after a minute of stress.
const SHED_TIMEOUT: Duration = Duration::from_mins(2).saturating_add(SOON);
/// What the cluster calls the server's model.
const SERVED: &str = "served";

/// A laptop whose engine is to be a server, with readings from a script. Real servers load its copy of the model.
fn home(script: &Path) -> Cluster {
    Cluster::with_real_weights("echo:1", &format!("[probe]\nscript = {script:?}\n"))
}

fn watts(script: &Path, watts: f64) {
    sensors::write(
        script,
        &json!({ "chip": sensors::LARGE_CHIP, "has_battery": true, "power_watts": watts }),
    );
}

fn asking(model: &str, prompt: &str, max_tokens: u32) -> Value {
    let mut body = greedy(prompt, max_tokens);
    body["model"] = model.into();
    body
}

fn content(answer: &Value) -> &str {
    let content = answer["choices"][0]["message"]["content"].as_str();
    content.unwrap_or_else(|| panic!("{answer}"))
}

/// Both endpoints give the server's answer as the node's, whole and streamed.
fn is_served(home: &Cluster, expected: &str, body: &Value) {
    eventually("the server's model answers", SOON, || {
        post_to(home.coordinator, "/v1/chat/completions", body).0 == 200
    });
    for port in [home.coordinator, home.node] {
        let (status, answer) = post_to(port, "/v1/chat/completions", body);
        assert_eq!((status, content(&answer)), (200, expected), "{answer}");
        assert!(answer["usage"]["completion_tokens"].as_u64() > Some(0), "{answer}");
        assert!(answer["pomona"][0]["node"].is_string(), "{answer}");
        let mut streamed = body.clone();
        streamed["stream"] = true.into();
        let mut response = agent()
            .post(format!("http://127.0.0.1:{port}/v1/chat/completions"))
            .send_json(&streamed)
            .unwrap();
        assert!(response.headers().get("x-pomona-node").is_some());
        let parsed = events::parse(&response.body_mut().read_to_string().unwrap()).unwrap();
        let parts: String = parsed.iter().filter_map(events::content).collect();
        assert_eq!(parts, expected);
    }
}

fn node(home: &Cluster) -> Value {
    home.json(&["nodes"])[0].clone()
}

/// Whether the node knows that it takes no new batch work. Earlier requests wait.
fn is_shedding(home: &Cluster) -> bool {
    let (_, metrics) = get_from(home.node, "/metrics");
    let mut lines = metrics.lines();
    let shed_level = lines.find(|line| line.starts_with("pomona_node_relief_rung{"));
    shed_level.is_some_and(|line| !line.ends_with(" 0"))
}

/// A machine of the rack that fronts the same server.
fn rack(home: &Cluster, url: &str) -> Machine {
    let mut rack = Machine::empty();
    let made = home.json(&["token", "create", "--role", "rack", "--name", "rack"]);
    rack.json(&["join", made["token"].as_str().unwrap(), "--coordinator", &home.quic()]);
    rack.start_node("echo");
    eventually("it adopts the server", SOON, || rack.pomona(&["engine", "adopt", url, "--name", SERVED]).0);
    rack
}

/// No batch work starts there any more; interactive requests still work.
fn a_hot_machine_is_relieved(home: &Cluster, script: &Path, url: &str, expected: &str) {
    let person = asking(SERVED, "Hi", 6);
    let batch = asking(&format!("{SERVED}:batch"), "Hi", 6);
    assert_eq!(post_to(home.node, "/v1/chat/completions", &batch).0, 200);
    watts(script, 70.0);
    eventually("batch begins no more", SOON, || {
        node(home)["report"]["engine"]["knobs"]["batch"]["max_slots"] == 0
    });
    let (entry, own_id) = (home.node, node(home)["id"].clone());
    let mut waiting = batch.clone();
    (waiting["stream"], waiting["stream_options"]) = (true.into(), json!({ "include_usage": true }));
    let waiting = std::thread::spawn(move || stream_from(entry, &waiting));
    eventually("it is relieved", SHED_TIMEOUT, || is_shedding(home));
    let (status, answer) = post_to(home.coordinator, "/v1/chat/completions", &batch);
    assert!(status == 429 && answer.to_string().contains("shedding batch work"), "{status}: {answer}");
    assert_eq!(post_to(home.node, "/v1/chat/completions", &person).0, 200);
    // Earlier requests move to another machine with such a server, once there is one.
    assert!(!waiting.is_finished());
    let mut rack = rack(home, url);
    let moved = waiting.join().unwrap();
    assert_eq!(moved.text, expected, "{:?}", moved.error);
    assert!(moved.accounting[0]["node"].is_string(), "{:?}", moved.accounting);
    assert_ne!(moved.accounting[0]["node"], own_id);
    rack.stop();
    watts(script, 12.0);
}

#[test]
fn adopted_server_serves_and_sheds_like_the_engine() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("readings.json");
    watts(&script, 12.0);
    let mut server = Cluster::start("echo:1");
    let home = home(&script);
    let url = format!("http://127.0.0.1:{}/v1", server.coordinator);
    let own = format!("http://127.0.0.1:{}/v1", home.node);
    for (arguments, why) in [
        (vec!["http://127.0.0.1:1/v1"], "does not answer as a server"),
        (vec!["http://10.0.0.1:8080/v1"], "unencrypted"),
        (vec![&url, "--model", "nobody"], "has no `nobody`"),
        (vec![&url, "--slots", "0"], "between 1 and 256"),
        (vec![&own], "Pomona's own endpoint"),
        (vec![&url, "--name", "a b"], "`a b` is not a valid model name"),
        // This model is in the node's own store.
        (vec![&url], "already a model in this machine's store"),
    ] {
        let (ok, _, errors) = home.pomona(&[&["engine", "adopt"], &arguments[..]].concat());
        assert!(!ok && errors.contains(why), "{arguments:?}: {errors}");
    }
    // A sensor that is stuck has said nothing: its node would rest for good.
    let draws = || get_from(home.node, "/metrics").1.contains("pomona_node_power_watts");
    eventually("its power is read", SOON, draws);
    watts(&script, 10_000.0);
    eventually("ten kilowatts are no reading", SOON, || !draws());
    watts(&script, 12.0);
    let adopted = home.json(&["engine", "adopt", &url, "--name", SERVED, "--slots", "2"]);
    assert!(adopted["adopted"]["memory_bytes"].as_u64() > Some(1 << 20), "{adopted}");

    let body = asking(SERVED, "Hi", 6);
    let own = server.post("/v1/chat/completions", &greedy("Hi", 6)).1;
    is_served(&home, content(&own), &body);
    // The server counts as the node's engine, and the node's own engine has ended.
    eventually("the report says so", SOON, || {
        let report = &node(&home)["report"];
        let (engine, memory) = (&report["engine"], &report["machine"]["engine"]["rss"]);
        engine["build"]["backend"] == "adopted"
            && memory.to_string().contains("Measured")
            && engine["models"][SERVED].is_object()
            && engine["models"][MODEL].is_null()
    });
    let mut special = body.clone();
    special["top_k"] = 5.into();
    let (status, answer) = post_to(home.coordinator, "/v1/chat/completions", &special);
    assert!(
        status == 400 && answer.to_string().contains("`top_k` is not a standard OpenAI parameter"),
        "{answer}"
    );
    let (status, metrics) = get_from(home.node, "/metrics");
    assert!(status == 200 && metrics.contains(SERVED), "{metrics}");

    a_hot_machine_is_relieved(&home, &script, &url, content(&own));

    // The model goes with its server, and comes back with it.
    server.kill_and_restart();
    is_served(&home, content(&own), &body);
    assert!(home.pomona(&["engine", "release"]).0);
    eventually("the node's own engine is back", SOON, || {
        post_to(home.node, "/v1/chat/completions", &asking(MODEL, "Hi", 3)).0 == 200
    });
    assert_eq!(home.json(&["engine", "show"]), json!({ "lent_to": null, "models": [] }));
}

/// Gives a Python server a cache of the hub in this folder, where it finds no models.
fn with_empty_hub(mut command: Command, folder: &Path) -> Command {
    std::fs::create_dir_all(folder.join("hub")).unwrap();
    command.env("HF_HOME", folder).env("HF_HUB_OFFLINE", "1");
    command
}

/// Runs a server; its address comes last.
pub(crate) fn serve(mut command: Command, folder: &Path) -> Server {
    Server::start(&mut command, &folder.join("log"), "/v1/models").unwrap()
}

/// Adopted, it answers as it does by itself, and sheds work; `variable` names the folder of its packages, or the program.
/// The command is made of that, of a model's folder, and of one for the server's own files. Returns the adoption.
fn is_adopted(variable: &str, command: impl Fn(&Path, &str, &Path) -> Command) -> Value {
    let program = installed(variable);
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("readings.json");
    watts(&script, 12.0);
    let home = home(&script);
    let model = home.state.path().join("node/models").join(MODEL);
    let there = model.canonicalize().unwrap().display().to_string();
    let command = command(&program, &there, folder.path());
    let server = serve(command, folder.path());
    let url = server.url("/v1");
    let adoption = home.json(&["engine", "adopt", &url, "--name", SERVED]);
    let prompt = "What is the capital of France?";
    let (status, own) = post_to(server.port, "/v1/chat/completions", &asking(&there, prompt, 24));
    assert!(status == 200 && !content(&own).is_empty(), "{own}");
    is_served(&home, content(&own), &asking(SERVED, prompt, 24));
    let batch = asking(&format!("{SERVED}:batch"), prompt, 24);
    watts(&script, 70.0);
    eventually("it is relieved", SHED_TIMEOUT, || is_shedding(&home));
    assert_eq!(post_to(home.coordinator, "/v1/chat/completions", &batch).0, 429);
    let person = asking(SERVED, prompt, 24);
    assert_eq!(post_to(home.node, "/v1/chat/completions", &person).0, 200);
    adoption
}

#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn mlx_lm_server_is_adopted() {
    is_adopted("POMONA_TEST_ORACLE", |packages, model, folder| {
        with_empty_hub(servers::mlx_lm(packages, Path::new(model)), folder)
    });
}

#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn vllm_mlx_is_adopted() {
    is_adopted("POMONA_TEST_VLLM_MLX", |packages, model, folder| {
        let mut command = python(packages);
        command.args(["-m", "vllm_mlx.cli", "serve", model]);
        with_empty_hub(command, folder)
    });
}

/// The one of llama.cpp, with the same weights.
#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn llama_server_is_adopted() {
    let adoption = is_adopted("POMONA_TEST_LLAMA_SERVER", |program, model, _| {
        let mut command = Command::new(program);
        let threads = ["--threads", "2", "--ctx-size", "4096", "--alias", model];
        command.arg("-m").arg(pomona_tests::gguf()).args(threads);
        command.args(["--parallel", "4"]);
        command
    });
    let adopted = &adoption["adopted"];
    assert_eq!((&adopted["context"], &adopted["slots"]), (&json!(1024), &json!(4)));
}

#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn ollama_is_adopted() {
    const TAGGED: &str = "smollm2:135m";
    let folder = tempfile::tempdir().unwrap();
    let port = free_port();
    let host = format!("127.0.0.1:{port}");
    let ollama = |arguments: &[&str]| {
        let mut command = servers::ollama(&installed("POMONA_TEST_OLLAMA"), folder.path(), port);
        command.args(arguments).current_dir(folder.path());
        command.env("OLLAMA_CONTEXT_LENGTH", "2048");
        command
    };
    let ready = format!("http://{host}/v1/models");
    let _server = Process::serve(&mut ollama(&["serve"]), &folder.path().join("log"), &ready).unwrap();
    let modelfile = format!("FROM {}\n", pomona_tests::gguf().display());
    std::fs::write(folder.path().join("Modelfile"), modelfile).unwrap();
    let created = ollama(&["create", TAGGED]).output().unwrap();
    assert!(created.status.success(), "{created:?}");

    let home = Cluster::start("echo:1");
    let adoption = home.json(&["engine", "adopt", &host]);
    assert_eq!(adoption["name"], "smollm2-135m");
    assert_eq!(adoption["adopted"]["context"], 2048);
    let mut body = asking(TAGGED, "What is the capital of France?", 4);
    let (status, own) = post_to(port, "/v1/chat/completions", &body);
    assert!(status == 200 && !content(&own).is_empty(), "{own}");
    is_served(&home, content(&own), &body);

    body["messages"] = crate::stand_ins::long_history(3000);
    let (status, answer) = post_to(home.coordinator, "/v1/chat/completions", &body);
    assert_eq!((status, &answer["error"]["code"]), (400, &json!("context_length_exceeded")), "{answer}");
    // Ollama's runner would outlive a killed server.
    assert!(ollama(&["stop", TAGGED]).output().unwrap().status.success());
}
