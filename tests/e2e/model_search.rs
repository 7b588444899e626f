//! `pomona model search` with and without a hub, and the page's pulls to the machine that it names.

use std::io::Write;
use std::process::{Child, ChildStdin, Stdio};

use pomona_tests::file_server::Hub;
use pomona_tests::{Machine, ModelWeights, SOON, eventually, free_port};
use serde_json::{Value, json};

const AT_HUB: &str = "team/small";

fn with_hub(url: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", url);
    machine.set("no_proxy", "127.0.0.1");
    machine
}

fn without_hub() -> Machine {
    with_hub(&format!("http://127.0.0.1:{}", free_port()))
}

/// The output of a search for `team`, repeated if a time limit of a few seconds has cut it short.
fn search_team(machine: &Machine, flags: &[&str]) -> String {
    let mut output = String::new();
    eventually("the hub answers in time", SOON, || {
        let (ok, out, errors) = machine.pomona(&[flags, &["model", "search", "team"]].concat());
        assert!(ok, "{out}{errors}");
        output = out;
        let has_all = [AT_HUB, "team/huge"].iter().all(|name| output.contains(name));
        has_all && !output.contains("did not describe it in time")
    });
    output
}

fn names(results: &Value) -> Vec<&str> {
    let models = results["models"].as_array().unwrap().iter();
    models.map(|model| model["name"].as_str().unwrap()).collect()
}

#[test]
fn without_the_hub_the_built_in_list_works_and_says_so() {
    let machine = without_hub();
    let (ok, out, errors) = machine.pomona(&["model", "search", "qwen", "9B"]);
    assert!(ok && errors.contains("The hub cannot be searched"), "{errors}");
    assert!(out.contains("Qwen3.5-9B-4bit") && !out.contains("27B"), "{out}");

    let listed = machine.json(&["model", "search", "--for", "embeddings"]);
    assert_eq!((&listed["hub_error"], &listed["is_cluster"]), (&json!(null), &json!(false)));
    assert_eq!(listed["machines"][0]["names"], json!(["this machine"]));
    let listed = names(&listed).join(" ");
    assert!(listed.contains("all-MiniLM-L6-v2") && !listed.contains("Qwen"), "{listed}");

    let (ok, _, errors) = machine.pomona(&["model", "search", "--for", "music"]);
    assert!(!ok && errors.contains("embeddings"), "{errors}");
    let (ok, _, errors) = machine.pomona(&["model", "search", &"a".repeat(201)]);
    assert!(!ok && errors.contains("at most 200"), "{errors}");
}

#[test]
fn hits_have_a_size_and_a_verdict_and_the_hubs_text_cannot_steer_the_terminal() {
    let hub = Hub::with_weights(AT_HUB, ModelWeights::Real);
    hub.add_markup();
    let llama = json!({
        "model_type": "llama", "hidden_size": 8192, "intermediate_size": 28_672, "num_hidden_layers": 80,
        "num_attention_heads": 64, "vocab_size": 128_256, "rms_norm_eps": 1e-5,
    });
    for name in ["team/rare", "team/huge", "team/gated"] {
        hub.describe(name, &llama, 1 << 50);
    }
    let machine = with_hub(&hub.url);

    let results: Value = serde_json::from_str(&search_team(&machine, &["--json"])).unwrap();
    assert_eq!(names(&results), [AT_HUB, "team/huge", "team/rare", "team/gated", "team/markup"]);
    let [small, huge, gated, markup] = [0, 1, 3, 4].map(|nth| &results["models"][nth]);
    assert!(small["bytes"].as_u64() > Some(50_000_000), "{small}");
    assert!(small["fits"][0]["context"].as_u64() > Some(1000), "{small}");
    assert_eq!((&huge["runs"], &huge["fits"]), (&json!(true), &json!([])));
    assert!(gated["runs"].is_null() && gated["bytes"].is_u64(), "{gated}");
    assert!(gated["note"].as_str().unwrap().contains("HF_TOKEN"), "{gated}");
    assert_eq!(markup["runs"], false);

    let out = search_team(&machine, &[]);
    assert!(out.contains("<script>") && !out.contains('\u{1b}'), "{out}");
    assert!(out.contains("too large") && out.contains("cannot run"), "{out}");
}

/// Starts a coordinator without a node, and `mini` as the node that it pulls to.
fn coordinator_of(mini: &mut Machine, hub: &Hub) -> Machine {
    let mut coordinator = with_hub(&hub.url);
    coordinator.start_coordinator();
    eventually("it leads", SOON, || crate::coordinators::leads(&coordinator));
    mini.join(&coordinator, &["token", "create", "--name", "mini-1", "--role", "rack"]);
    mini.start_node("echo");
    eventually("the node is judged", SOON, || first_hit(&coordinator)["destination"] == "mini-1");
    coordinator
}

fn first_hit(machine: &Machine) -> Value {
    machine.json(&["model", "search", AT_HUB.rsplit('/').next().unwrap()])["models"][0].clone()
}

/// Starts a pull as the page does. It ends when its input is closed.
fn start_pull(machine: &Machine) -> (Child, ChildStdin) {
    let mut pull = machine.command(&["pull-for-page", AT_HUB]);
    pull.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = pull.spawn().unwrap();
    let input = child.stdin.take().unwrap();
    (child, input)
}

fn assert_pulls_to_mini(machine: &Machine) {
    let (child, _open_input) = start_pull(machine);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).unwrap();
    let last: Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
    assert_eq!(last, json!({ "node": "mini-1", "stage": "ready" }));
}

#[test]
fn the_page_of_a_bare_coordinator_pulls_to_a_node_also_if_that_has_no_hub() {
    let hub = Hub::with_model(AT_HUB);
    for (mut mini, copies_here) in [(with_hub(&hub.url), 0), (without_hub(), 1)] {
        let coordinator = coordinator_of(&mut mini, &hub);
        assert_pulls_to_mini(&coordinator);
        assert_eq!(coordinator.json(&["model", "list"]).as_array().unwrap().len(), copies_here);
        // A search does without a hub or a cluster that takes more than 5 s.
        eventually("the search finds it in the cluster", SOON, || {
            first_hit(&coordinator)["in_cluster"] == true
        });
    }
}

#[test]
fn cancelling_a_stalled_pull_on_another_node_deletes_its_partial_download() {
    let hub = Hub::with_weights(AT_HUB, ModelWeights::Real);
    let mut mini = with_hub(&hub.url);
    let coordinator = coordinator_of(&mut mini, &hub);
    let held_at = hub.hold_weights(AT_HUB);
    let (child, mut input) = start_pull(&coordinator);
    let partial = mini.path("node/models/team--small.partial");
    eventually("the node has all that the hub sends", SOON, || {
        let weights = partial.join("model.safetensors").metadata();
        weights.is_ok_and(|weights| weights.len() == held_at)
    });

    input.write_all(b"\n").unwrap();
    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && !errors.contains("error: "), "{errors}");

    hub.release_weights();
    eventually("the download ends", SOON, || mini.log().contains("download ended"));
    eventually("the partial download is deleted", SOON, || !partial.exists());
    assert!(!mini.path("node/models/team--small").exists());
    assert_pulls_to_mini(&coordinator);
}
