//! Machines whose disk gets full, on a file system of the test's own.

use std::time::Instant;

use pomona_common::limits::BLOB_DISK_RESERVE_BYTES;
use pomona_tests::batches::{Client, blobs, create_key};
use pomona_tests::tmpfs::Mounted;
use pomona_tests::{Machine, SOON, eventually, greedy, post_to};
use serde_json::json;

use crate::coordinators::{add_coordinator, leads, voters};

const ROOM_BYTES: u64 = 4 << 20;

#[test]
#[ignore = "needs to mount a tmpfs"]
fn coordinator_reports_a_full_disk_without_data_loss() {
    let mut coordinator = Machine::empty();
    let folder = coordinator.state.path().join("coordinator");
    let mounted = Mounted::at(&folder, ROOM_BYTES);
    coordinator.start_coordinator();
    let mut node = Machine::empty();
    node.pull_model();
    node.join(&coordinator, &["token", "create", "--name", "mini-0"]);
    node.start_node("echo");
    let answers = || post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 3)).0 == 200;
    eventually("it answers", SOON, answers);

    let filler = mounted.fill();
    let rename = |i: u32| {
        let body = json!({ "name": format!("mini-{i}") });
        coordinator.admin("PATCH", &format!("/admin/v1/nodes/{}", id(&coordinator)), &body)
    };
    let (mut last, began) = (0, Instant::now());
    let refusal = loop {
        let (status, answer) = rename(last + 1).unwrap();
        if status != 200 {
            break answer["error"].as_str().unwrap().to_owned();
        }
        last += 1;
        assert!(began.elapsed() < 4 * SOON, "{last} changes on a full disk");
    };
    assert!(refusal.contains("stopped writing") && refusal.contains("disk"), "{refusal}");
    let answer = post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 3));
    assert_eq!(answer.0, 200, "it goes on answering from what it knows: {answer:?} {}", coordinator.log());
    let (_, status, _) = coordinator.pomona(&["status"]);
    assert!(status.contains("STOPPED"), "{status}");

    std::fs::remove_file(&filler).unwrap();
    eventually("it leads again by itself", SOON, || leads(&coordinator));
    let nodes = coordinator.json(&["nodes"]);
    let name = nodes[0]["name"].as_str().unwrap().to_owned();
    // The one that was refused may have been written or not.
    assert!(name == format!("mini-{last}") || name == format!("mini-{}", last + 1), "{name} after {last}");
    assert!(coordinator.pomona(&["node", "rename", &name, "mini"]).0, "changes are taken again");
    coordinator.kill();
    coordinator.start_coordinator();
    eventually("it leads after a kill", SOON, || leads(&coordinator));
    assert_eq!(coordinator.json(&["nodes"])[0]["name"], "mini");
    coordinator.stop();
    drop(mounted);
}

#[test]
#[ignore = "needs to mount a tmpfs"]
fn a_full_voter_is_named_refuses_revoked_keys_and_resumes() {
    let mut full = Machine::empty();
    let folder = full.path("coordinator");
    let mounted = Mounted::at(&folder, ROOM_BYTES);
    full.start_coordinator();
    eventually("it leads", SOON, || leads(&full));
    let (second, mut third) = (add_coordinator(&full), add_coordinator(&full));
    eventually("all three vote", SOON, || voters(&second) == [1, 2, 3]);
    let [kept, leaked] = ["kept", "leaked"].map(|name| create_key(&full, name, &[]));
    let port = full.coordinator;
    let status_of = |key: &str| Client { port, key }.call("GET", "/v1/models", &json!(null)).0;
    assert_eq!(status_of(&leaked), 200);

    let filler = mounted.fill();
    let mut made = 0;
    // The files have spare room for some commits.
    eventually("the others learn that it has stopped", 4 * SOON, || {
        made += 1;
        second.pomona(&["key", "create", &format!("key-{made}")]);
        second.json(&["coordinator", "list"])[0]["stopped"].is_string()
    });
    let names_it = |command: &[&str]| second.pomona(command).1.contains("stopped writing");
    let commands: [&[&str]; 3] = [&["status"], &["doctor"], &["coordinator", "list"]];
    for command in commands {
        eventually(&format!("{command:?} names it"), SOON, || names_it(command));
    }
    eventually("the dashboard names it", SOON, || {
        let attention = third.admin("GET", "/admin/v1/attention", &json!(null));
        attention.unwrap().1.to_string().contains("stopped writing")
    });
    eventually("the key is revoked", SOON, || second.pomona(&["key", "revoke", "leaked"]).0);
    eventually("it refuses the key", SOON, || status_of(&leaked) == 401);
    assert_eq!(status_of(&kept), 200);

    std::fs::remove_file(filler).unwrap();
    eventually("the warnings go", SOON, || !commands.into_iter().any(names_it));
    assert_eq!(status_of(&leaked), 401);
    third.kill();
    eventually("its vote counts again", SOON, || second.pomona(&["key", "revoke", "kept"]).0);
    full.stop();
    drop(mounted);
}

#[test]
#[cfg(any(target_os = "linux", clippy))]
fn a_node_whose_log_cannot_be_written_reconnects_and_stops_well() {
    let mut coordinator = crate::coordinators::founder();
    let node = Machine::empty();
    node.pull_model();
    node.join(&coordinator, &["token", "create", "--name", "mini"]);
    let full = || std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut command = node.command(&["up"]);
    command.env("POMONA_ENGINE", "echo").stdout(full()).stderr(full());
    let mut running = pomona_rig::Process::spawn(&mut command).unwrap();
    let port = coordinator.coordinator;
    let answers = || post_to(port, "/v1/chat/completions", &greedy("Hi", 3)).0 == 200;
    eventually("it answers", SOON, answers);
    coordinator.stop();
    coordinator.start_coordinator();
    eventually("it leads again", SOON, || leads(&coordinator));
    eventually("it answers again", SOON, answers);
    assert!(node.pomona(&["down"]).0);
    assert!(running.child().wait().unwrap().success());
}

#[test]
#[ignore = "needs to mount a tmpfs"]
fn upload_to_a_full_disk_is_refused_and_leaves_nothing_behind() {
    let mut coordinator = Machine::empty();
    let folder = coordinator.path("blobs");
    // The reserve takes no memory, since nothing is written to it.
    let mounted = Mounted::at(&folder, BLOB_DISK_RESERVE_BYTES + ROOM_BYTES);
    coordinator.start_coordinator();
    let client = Client { port: coordinator.coordinator, key: "none" };
    client.wait_ready();

    let (status, answer) = client.try_upload(&vec![b'x'; 8 * ROOM_BYTES as usize]);
    assert!(status == 507 && answer.to_string().contains("disk is full"), "{status}: {answer}");
    eventually("the part is deleted", SOON, || blobs(&coordinator).is_empty());
    assert_eq!(pomona_tests::batches::owners_list(&coordinator, client.port, "/v1/files"), json!([]));
    let file = client.upload(b"small");
    assert_eq!(client.download(&format!("/v1/files/{file}/content")), "small");
    coordinator.stop();
    drop(mounted);
}

fn id(coordinator: &Machine) -> String {
    let (_, status) = coordinator.admin("GET", "/admin/v1/status", &serde_json::Value::Null).unwrap();
    status["nodes"][0]["id"].as_str().unwrap().to_owned()
}
