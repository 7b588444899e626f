//! A team's only coordinator runs jobs while the other rack Mac sleeps, and gives a laptop no copy.

use std::fs;

use pomona_tests::batches::{Client, blobs, has_ended, id_of, input};
use pomona_tests::{Machine, SOON, eventually};
use serde_json::Value;

use super::command::batch;
use super::{chat, start};
use crate::offload::node;
use crate::sleep::seen;

#[test]
fn job_runs_with_one_copy_while_the_rack_sleeps_and_a_laptop_gets_none() {
    let mini = start(Machine::empty());
    let laptop = node(&mini, "air", "laptop", "none", None);
    let rack = node(&mini, "mini-2", "rack", "none", None);
    let client = Client { port: mini.node, key: "none" };
    eventually("the laptop is connected", SOON, || seen(&mini, "air")["connected"] == true);
    eventually("the rack takes copies", SOON, || client.try_upload(b"{}").1["pomona"]["copies"] == 2);

    // Its session outlasts this by seconds, so the upload is first offered to it.
    rack.signal("STOP");
    let (status, file) = client.try_upload(input((0..3).map(chat)).as_bytes());
    assert!(status == 200 && file["pomona"]["copies"] == 1, "{file}");
    let id = id_of(&client.try_create(&id_of(&file)).1);
    let ended = client.wait_for(&id, has_ended);
    client.complete_output(&id, 3);
    assert!(ended["pomona"]["copies_warning"].to_string().contains("one copy"), "{ended}");
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("night.jsonl"), input([chat(7)])).unwrap();
    let (code, _, errors) = batch(&mini, folder.path(), &["run", "night.jsonl"]);
    assert!(code == 0 && errors.contains("one copy"), "{errors}");

    rack.signal("CONT");
    eventually("the second copy is made", SOON, || {
        let batch = client.batch(&id);
        batch["pomona"]["copies"] == 2 && batch["pomona"]["copies_warning"].is_null()
    });
    let output = format!("/v1/files/{}", ended["output_file_id"].as_str().unwrap());
    let bytes = client.ok("GET", &output, &Value::Null)["bytes"].as_u64();
    assert!(blobs(&rack).values().any(|stored| Some(*stored) == bytes));
    assert!(blobs(&laptop).is_empty(), "{:?}", blobs(&laptop));
}
