//! A coordinator whose disk gets full, on a file system of the test's own.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use pomona_common::limits::BLOB_DISK_RESERVE_BYTES;
use pomona_tests::batches::{Client, blobs};
use pomona_tests::{Machine, SOON, eventually, greedy, post_to};
use serde_json::json;

const ROOM_BYTES: u64 = 4 << 20;

/// A small file system in memory, gone with the test.
struct Mounted<'a>(&'a Path);

impl<'a> Mounted<'a> {
    fn at(folder: &'a Path, bytes: u64) -> Self {
        std::fs::create_dir_all(folder).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(folder)
            .status();
        assert!(mounted.expect("mount").success(), "a tmpfs needs root");
        Self(folder)
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0).status();
    }
}

#[test]
#[ignore = "needs to mount a tmpfs"]
fn coordinator_reports_a_full_disk_without_data_loss() {
    let mut coordinator = Machine::empty();
    let folder = coordinator.state.path().join("coordinator");
    let mounted = Mounted::at(&folder, ROOM_BYTES);
    coordinator.start_coordinator();
    eventually("it leads", SOON, || coordinator.pomona(&["status"]).0);
    let mut node = Machine::empty();
    node.pull_model();
    node.join(&coordinator, &["token", "create", "--name", "mini-0"]);
    node.start_node("echo");
    let answers = || post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 3)).0 == 200;
    eventually("it answers", SOON, answers);

    let filler = folder.join("filler");
    let filled = Command::new("dd")
        .args(["if=/dev/zero", "bs=4096"])
        .arg(format!("of={}", filler.display()))
        .output();
    assert!(!filled.unwrap().status.success(), "the disk is full");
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
    assert!(
        refusal.contains("stopped writing") && refusal.contains("disk"),
        "{refusal}"
    );
    let answer = post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 3));
    assert_eq!(
        answer.0,
        200,
        "it goes on answering from what it knows: {answer:?} {}",
        coordinator.log()
    );
    let (_, status, _) = coordinator.pomona(&["status"]);
    assert!(status.contains("STOPPED"), "{status}");

    std::fs::remove_file(&filler).unwrap();
    coordinator.kill();
    coordinator.start_coordinator();
    eventually("it leads again", SOON, || coordinator.pomona(&["status"]).0);
    let nodes = coordinator.json(&["nodes"]);
    let name = nodes[0]["name"].as_str().unwrap().to_owned();
    // The one that was refused may have been written or not.
    assert!(
        name == format!("mini-{last}") || name == format!("mini-{}", last + 1),
        "{name} after {last}"
    );
    assert!(
        coordinator.pomona(&["node", "rename", &name, "mini"]).0,
        "changes are taken again"
    );
    coordinator.stop();
    drop(mounted);
}

#[test]
#[ignore = "needs to mount a tmpfs"]
fn upload_to_a_full_disk_is_refused_and_leaves_nothing_behind() {
    let mut coordinator = Machine::empty();
    let folder = coordinator.path("blobs");
    // The reserve takes no memory, since nothing is written to it.
    let mounted = Mounted::at(&folder, BLOB_DISK_RESERVE_BYTES + ROOM_BYTES);
    coordinator.start_coordinator();
    let client = Client {
        port: coordinator.coordinator,
        key: "none",
    };
    client.wait_ready();

    let (status, answer) = client.try_upload(&vec![b'x'; 8 * ROOM_BYTES as usize]);
    assert!(
        status == 507 && answer.to_string().contains("disk is full"),
        "{status}: {answer}"
    );
    eventually("the part is deleted", SOON, || blobs(&coordinator).is_empty());
    assert_eq!(client.ok("GET", "/v1/files", &json!(null))["data"], json!([]));
    let file = client.upload(b"small");
    assert_eq!(client.download(&format!("/v1/files/{file}/content")), "small");
    coordinator.stop();
    drop(mounted);
}

fn id(coordinator: &Machine) -> String {
    let (_, status) = coordinator
        .admin("GET", "/admin/v1/status", &serde_json::Value::Null)
        .unwrap();
    status["nodes"][0]["id"].as_str().unwrap().to_owned()
}
