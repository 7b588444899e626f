//! A key whose ended jobs fill its part of the job storage.

use pomona_common::limits::{JOB_METADATA_PAIRS, JOB_METADATA_VALUE_CHARS};
use pomona_tests::batches::{CHAT, Client, create_key, id_of, input};
use pomona_tests::{SOON, eventually, greedy};
use serde_json::{Map, json};

use super::warning::{STATUS, View, machine, run};

const FILLING: &str = "the job storage of night is nearly full";
/// With all the metadata that a job may have, the last of them passes four fifths of an owner's 128 KiB.
const JOBS: usize = 13;

#[test]
fn nearly_full_job_storage_is_named_in_every_view_until_a_job_is_deleted() {
    let mut office = machine();
    office.pull_model();
    office.start_up("echo");
    let key = create_key(&office, "night", &[]);
    let client = Client { port: office.coordinator, key: &key };
    client.wait_ready();
    // A job fails without results if the catalogue lacks its model, and then takes no storage.
    eventually("it answers", SOON, || client.call("POST", CHAT, &greedy("Hi", 1)).0 == 200);

    let pair = |number: usize| (number.to_string(), json!("x".repeat(JOB_METADATA_VALUE_CHARS)));
    let metadata: Map<_, _> = (0..JOB_METADATA_PAIRS).map(pair).collect();
    let run_job = |number: usize| {
        let file = client.upload(input([greedy(&format!("Row {number}"), 1)]).as_bytes());
        let job = json!({ "input_file_id": file, "endpoint": CHAT, "completion_window": "24h", "metadata": metadata });
        let id = id_of(&client.ok("POST", "/v1/batches", &job));
        client.complete_output(&id, 1);
        id
    };
    let jobs: Vec<_> = (1..JOBS).map(run_job).collect();
    assert!(!office.pomona(&["status"]).1.contains("job storage"));

    run_job(JOBS);
    let warnings = [STATUS, View::Doctor, View::Dashboard].map(|view| view.shows(&office, FILLING));
    let [delete, list] = warnings[0].commands().try_into().unwrap();
    assert!(run(&mut office, &list).contains(&jobs[0]));

    Client { port: office.node, key: &key }.wait_ready();
    office.set("POMONA_API_KEY", &key);
    run(&mut office, &delete.replace("ID", &jobs[0]));
    for warning in warnings {
        warning.goes(&office);
    }
}
