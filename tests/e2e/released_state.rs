//! Today's programs open the state folders of every release, which `tests/released_state/make.py` had those write.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use pomona_tests::batches::{CHAT, Client, assert_billed_once, text_of};
use pomona_tests::{Machine, SOON, eventually, root};
use serde::Deserialize;
use serde_json::{Value, json};

const FOLDER: &str = "tests/released_state";

/// The `expected.json` beside a folder.
#[derive(Deserialize)]
struct Stored {
    date_s: i64,
    key: String,
    key_name: String,
    revoked_key: String,
    digests: Value,
    alias: Option<String>,
    chat: Value,
    answers: Vec<Value>,
    jobs: Vec<Job>,
}

#[derive(Deserialize)]
struct Job {
    id: String,
    lines: usize,
    input: String,
}

/// Unpacks a folder, and starts `pomona up` on it with the clock at the folder's date.
fn open(name: &str) -> (Machine, Stored) {
    let mut desk = Machine::with_clocks();
    let archive = root().join(FOLDER).join(format!("{name}.tar.gz"));
    let unpack = |arguments: &[&str]| {
        let output = Command::new("tar")
            .arg("-xzf")
            .arg(&archive)
            .arg("-C")
            .arg(desk.state.path())
            .args(arguments)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    let stored: Stored = serde_json::from_slice(&unpack(&["-O", "expected.json"])).unwrap();
    unpack(&["--strip-components=1", "state"]);

    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    desk.set_clocks(0, stored.date_s - now_s);
    desk.start_up("echo");
    (desk, stored)
}

fn opens_whole(name: &str) {
    let (desk, stored) = open(name);
    let client = Client { port: desk.node, key: &stored.key };
    client.wait_ready();
    let answer = text_of(&stored.answers[0]);

    let mut billed =
        stored.answers.iter().map(|body| json!({ "response": { "body": body } })).collect::<Vec<_>>();
    for job in &stored.jobs {
        let output = client.complete_output(&job.id, job.lines);
        assert!(output.iter().all(|line| text_of(&line["response"]["body"]) == answer), "{output:?}");
        let input = client.batch(&job.id)["input_file_id"].take();
        assert_eq!(client.download(&format!("/v1/files/{}/content", input.as_str().unwrap())), job.input);
        billed.extend(output);
    }
    assert_billed_once(&desk, &stored.key_name, &billed);

    assert_eq!(desk.keys(), [stored.key_name]);
    let revoked = Client { port: desk.coordinator, key: &stored.revoked_key };
    assert_eq!(revoked.call("POST", CHAT, &stored.chat).0, 401);
    assert_eq!(desk.json(&["knobs", "show"])["knobs"]["batch"]["window_ms"], 60);
    assert_eq!(desk.json(&["model", "list"])[0]["digests"], stored.digests);

    let status = || desk.json(&["status"]);
    eventually("the model is loaded", SOON, || status()["loaded"] == json!([stored.chat["model"]]));
    assert_eq!(
        status()["nodes"].as_array().unwrap().iter().map(|node| &node["name"]).collect::<Vec<_>>(),
        ["desk"]
    );
    let mut chat = stored.chat;
    if let Some(alias) = stored.alias {
        chat["model"] = alias.into();
    }
    assert_eq!(text_of(&client.ok("POST", CHAT, &chat)), answer);
}

macro_rules! folders {
    ($($test:ident: $name:literal,)*) => {
        const NAMES: &[&str] = &[$($name),*];

        $(#[test]
        fn $test() {
            opens_whole($name);
        })*
    };
}

folders! {
    a_folder_of_0_1_0_opens: "0.1.0",
    a_folder_of_0_2_0_opens: "0.2.0",
    a_folder_of_0_3_0_opens: "0.3.0",
    a_killed_job_of_0_3_0_ends: "0.3.0-killed",
    a_folder_of_0_4_0_opens: "0.4.0",
    a_killed_job_of_0_4_0_ends: "0.4.0-killed",
    a_folder_of_0_5_0_opens: "0.5.0",
    a_killed_job_of_0_5_0_ends: "0.5.0-killed",
    a_folder_of_0_5_1_opens: "0.5.1",
    a_killed_job_of_0_5_1_ends: "0.5.1-killed",
    a_folder_of_0_6_0_opens: "0.6.0",
    a_killed_job_of_0_6_0_ends: "0.6.0-killed",
    a_folder_of_0_7_0_opens: "0.7.0",
    a_killed_job_of_0_7_0_ends: "0.7.0-killed",
    a_folder_of_0_8_0_opens: "0.8.0",
    a_killed_job_of_0_8_0_ends: "0.8.0-killed",
    a_folder_of_0_9_0_opens: "0.9.0",
    a_killed_job_of_0_9_0_ends: "0.9.0-killed",
    a_folder_of_0_10_0_opens: "0.10.0",
    a_killed_job_of_0_10_0_ends: "0.10.0-killed",
    a_folder_of_0_11_0_opens: "0.11.0",
    a_killed_job_of_0_11_0_ends: "0.11.0-killed",
}

#[test]
fn every_release_of_the_changelog_has_a_folder_and_every_folder_a_test() {
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    let releases =
        headings.filter(|heading| heading.chars().all(|letter| letter.is_ascii_digit() || letter == '.'));
    let tested = NAMES.iter().copied().filter(|name| !name.ends_with("-killed"));
    assert_eq!(releases.collect::<BTreeSet<_>>(), tested.collect::<BTreeSet<_>>());

    let files = fs::read_dir(root().join(FOLDER)).unwrap().map(|entry| entry.unwrap().file_name());
    let archives = files.filter_map(|name| Some(name.to_str()?.strip_suffix(".tar.gz")?.to_owned()));
    assert_eq!(archives.collect::<BTreeSet<_>>(), NAMES.iter().map(ToString::to_string).collect());
}
