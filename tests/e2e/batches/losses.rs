//! Jobs that wait for their key's quota, and one whose stored results are lost meanwhile.

use std::fs;

use pomona_tests::Machine;
use pomona_tests::batches::{Client, blobs, create_key, input, succeeded};

use super::{chat, start};

#[test]
fn waiting_jobs_hold_no_place_and_lost_lines_run_again() {
    let mut machine = start(Machine::empty());
    let key = &create_key(&machine, "night", &["--limit", "tokens_per_day=300"]);
    let client = Client { port: machine.coordinator, key };
    client.wait_ready();
    let file = input((0..100).map(chat));
    let id = client.submit(&file);
    let names_the_limit =
        |batch: &serde_json::Value| batch["pomona"]["waiting"].to_string().contains("a day");
    client.wait_for(&id, |batch| succeeded(batch) > 0 && names_the_limit(batch));

    // The owner's ninth job learns of the limit only if it gets a place.
    let others: Vec<_> = (0..8).map(|_| client.submit(&file)).collect();
    client.wait_for(&others[7], names_the_limit);
    for other in &others {
        client.ok("POST", &format!("/v1/batches/{other}/cancel"), &serde_json::Value::Null);
    }

    machine.stop();
    let mut segments = blobs(&machine);
    segments.retain(|_, bytes| *bytes != file.len() as u64);
    assert!(!segments.is_empty());
    for path in segments.keys() {
        fs::remove_file(path).unwrap();
    }
    machine.start_up("echo:1");
    client.wait_ready();
    let raise = ["key", "change", "night", "--limit", "tokens_per_day=1000000"];
    assert!(machine.pomona(&raise).0);
    client.complete_output(&id, 100);
}
