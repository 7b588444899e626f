//! A released `pomona up` is killed in the middle of a batch job, and today's programs start on what it left.

use std::path::Path;

use pomona_tests::batches::{CHAT, Client, assert_billed_once, create_key, input, succeeded, text_of};
use pomona_tests::{MODEL, Machine, eventually, greedy, programs};
use serde_json::Value;

use crate::former::{SOON, holders};

const KEY_NAME: &str = "night-shift";
const LINES: usize = 400;
/// A line takes a second, whatever the machine's speed.
const SLOW_ENGINE: &str = "echo:250";
const TOKENS: u32 = 4;

/// Returns the number of lines that were answered before the kill.
pub(crate) fn finish_its_job(released: &Path) -> u64 {
    let mut desk = Machine::empty();
    desk.install(released.to_owned());
    desk.pull_model();
    desk.start_up(SLOW_ENGINE);
    eventually("the model is loaded", SOON, || holders(&desk, MODEL) == 1);
    let key = create_key(&desk, KEY_NAME, &[]);
    desk.json(&["model", "alias", "gpt-*", MODEL]);
    let client = Client { port: desk.node, key: &key };
    client.wait_ready();
    let chats = input(std::iter::repeat_n(greedy("Hi", TOKENS), LINES));
    let file = client.upload(chats.as_bytes());
    let job = client.submit(&chats);
    let answered = succeeded(&client.wait_for(&job, |batch| succeeded(batch) > 0));
    let digests = stored_digests(&desk);
    desk.kill();

    desk.install(programs());
    desk.start_up("echo");
    client.wait_ready();
    let output = client.complete_output(&job, LINES);
    let text = |line: &Value| text_of(&line["response"]["body"]).to_owned();
    assert!(output.iter().all(|line| text(line) == text(&output[0])), "the versions answer differently");
    assert_billed_once(&desk, KEY_NAME, &output);
    assert_eq!(client.download(&format!("/v1/files/{file}/content")), chats);
    assert_eq!(stored_digests(&desk), digests);
    let mut by_alias = greedy("Hi", TOKENS);
    by_alias["model"] = "gpt-4".into();
    assert_eq!(text_of(&client.ok("POST", CHAT, &by_alias)), text(&output[0]));
    answered
}

fn stored_digests(machine: &Machine) -> Value {
    let digests = machine.json(&["model", "list"])[0]["digests"].take();
    assert!(digests.is_object(), "{digests}");
    digests
}
