//! A job whose model is replaced while its lines run.

use pomona_tests::batches::{CHAT, Client, input, succeeded};
use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, model_folder};

use super::{LONG_ANSWER, chat};

fn pull(machine: &Machine, version: usize) {
    let source = machine.path("source");
    model_folder::write(&source, version);
    let (ok, _, errors) = machine.pomona(&["pull", source.to_str().unwrap(), "--name", MODEL]);
    assert!(ok, "{errors}");
}

#[test]
fn lines_of_a_removed_version_run_again_on_the_next_one() {
    let mut machine = Machine::empty();
    pull(&machine, 0);
    machine.start_up("echo:1");
    let client = Client { port: machine.coordinator, key: "none" };
    eventually("it answers", SOON, || client.call("POST", CHAT, &chat(0)).0 == 200);
    client.wait_ready();
    let id = client.submit(&input([chat(0), greedy("Long", LONG_ANSWER)]));
    client.wait_for(&id, |batch| succeeded(batch) > 0);

    let (ok, _, errors) = machine.pomona(&["model", "remove", MODEL, "--all"]);
    assert!(ok, "{errors}");
    // Its template fills most of the context, so the repeated answer is short.
    pull(&machine, model_folder::CONTEXT - 100);
    client.complete_output(&id, 2);
}
