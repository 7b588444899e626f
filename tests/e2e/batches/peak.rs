//! What an operator relies on while renting for a peak: a job's model and end, and warnings of a lease's end.

use pomona_tests::batches::{Client, create_key, has_ended, input, succeeded};
use pomona_tests::{MODEL, Machine, SOON, eventually, greedy};
use serde_json::Value;

use super::start;
use crate::sleep::seen;

fn chat_with(model: &str, index: usize) -> Value {
    let mut chat = greedy(&format!("Question {index}"), 4);
    chat["model"] = model.into();
    chat
}

/// The models that answered a job's lines, without repeats.
fn models_of(client: Client<'_>, id: &str) -> Vec<Value> {
    let batch = client.wait_for(id, has_ended);
    assert_eq!(batch["request_counts"]["completed"], batch["request_counts"]["total"], "{batch}");

    let lines = client.lines(&batch["output_file_id"]);
    let mut models: Vec<_> = lines.iter().map(|line| line["response"]["body"]["model"].clone()).collect();
    models.sort_by_key(Value::to_string);
    models.dedup();
    models
}

#[test]
fn a_job_keeps_its_model_when_an_alias_moves_and_the_other_jobs_are_named() {
    let machine = Machine::empty();
    machine.pull_model_as("new");
    let machine = start(machine);
    eventually("both models are listed", SOON, || machine.pomona(&["model", "alias", "coder", "new"]).0);
    machine.json(&["model", "alias", "coder", MODEL]);

    // The limit keeps each job unfinished until the alias has moved.
    let limit = ["--limit", "tokens_per_day=150"];
    let names = ["kept", "mixed", "limited"];
    let keys = [
        create_key(&machine, "kept", &limit),
        create_key(&machine, "mixed", &limit),
        create_key(&machine, "limited", &[&limit[..], &["--model", "coder"]].concat()),
    ];
    let clients = keys.each_ref().map(|key| Client { port: machine.coordinator, key });
    let [kept, mixed, limited] = [0, 1, 2].map(|nth| {
        let model = |index: usize| if names[nth] == "mixed" && index == 29 { "new" } else { "coder" };
        clients[nth].wait_ready();
        let id = clients[nth].submit(&input((10..30).map(|index| chat_with(model(index), index))));
        clients[nth].wait_for(&id, |batch| succeeded(batch) > 0);
        id
    });

    // The command leaves its warnings out if the coordinator is slow to list the jobs.
    eventually("the command names the jobs that follow the alias", SOON, || {
        machine.json(&["model", "alias", "coder", MODEL]);
        let (ok, _, warnings) = machine.pomona(&["model", "alias", "coder", "new"]);
        assert!(ok && !warnings.contains(&kept), "{warnings}");
        warnings.contains(&mixed) && warnings.contains(&limited)
    });
    for name in names {
        machine.json(&["key", "change", name, "--limit", "tokens_per_day=100000"]);
    }

    assert_eq!(models_of(clients[0], &kept), [MODEL]);
    assert_eq!(models_of(clients[2], &limited).len(), 2, "its key has lost the old model");
    let later = clients[0].submit(&input([chat_with("coder", 0)]));
    assert_eq!(models_of(clients[0], &later), ["new"]);
}

#[test]
fn a_job_says_when_it_ends_and_every_view_warns_of_the_lease_that_ends_first() {
    let mut desk = Machine::empty();
    desk.start_up("none");
    let mut rented = Machine::empty();
    rented.pull_model();
    rented.join(&desk, &["token", "create", "--name", "hired", "--role", "rented", "--lease-hours", "48"]);
    // The job would take hours.
    rented.start_node("echo:1000");
    eventually("it has the model", SOON, || seen(&desk, "hired")["state"] == "idle");
    let said = |arguments: &[&str]| desk.pomona(arguments).1;
    assert!(!said(&["status", "--all"]).contains("lease"));

    let client = Client { port: desk.coordinator, key: "none" };
    client.wait_ready();
    let id = client.submit(&input((0..30_000).map(|index| chat_with(MODEL, index))));
    let running = client.wait_for(&id, |batch| batch["pomona"]["estimated_end_at"].is_u64());
    assert!(!running["pomona"]["end_warning"].to_string().contains("lease"), "{running}");

    let cut = said(&["node", "lease", "hired", "--hours", "0.3", "--yes"]);
    assert!(cut.contains("instead of") && cut.contains("shortens it by 47 h"), "{cut}");
    eventually("the list has the end and the lease", SOON, || {
        let list = said(&["batch", "list", "--all"]);
        list.contains("ends in about") && list.contains("outlasts the lease of hired")
    });
    for view in [&["status", "--all"][..], &["doctor"]] {
        let text = said(view);
        let line = text.lines().find(|line| line.contains("the lease of hired ends in"));
        assert!(line.is_some_and(|line| line.contains("warning")), "{text}");
    }

    rented.kill();
    eventually("the Mac is lost", SOON, || seen(&desk, "hired")["connected"] == false);
    let eviction = said(&["node", "evict", "hired", "--yes"]);
    assert!(
        eviction.contains("nothing is deleted") && eviction.contains("`pomona node remove hired`"),
        "{eviction}"
    );
    desk.json(&["node", "remove", "hired"]);
    assert_eq!(seen(&desk, "hired"), Value::Null);
}
