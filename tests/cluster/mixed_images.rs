//! Images in a cluster whose nodes are not all updated.

use std::path::Path;

use pomona_tests::batches::CHAT;
use pomona_tests::{Machine, eventually, images, post_to, programs};
use serde_json::{Value, json};

use crate::former::{SOON, holders, join, lead};

/// The last release without images. It stores a model's tower, but does not use it.
pub(crate) const RELEASE: &str = "9e36af6a";
const MODEL: &str = "gemma3_mlx";
/// Enough to reach both nodes, if both could be chosen.
const REQUESTS: usize = 8;

/// Two nodes store a model with the released program, and one is then updated. Returns the number of its answers.
pub(crate) fn ask(released: &Path) -> usize {
    let [mut coordinator, mut old, mut new] = [(); 3].map(|()| Machine::empty());
    coordinator.install(released.to_owned());
    lead(&mut coordinator);
    for node in [&mut old, &mut new] {
        node.install(released.to_owned());
        images::pull(node, MODEL);
        join(&coordinator, node, "rack", Some(&coordinator.quic()));
    }
    coordinator.stop();
    coordinator.install(programs());
    lead(&mut coordinator);
    let port = coordinator.coordinator;
    let chat = |messages: &[Value]| {
        post_to(port, CHAT, &json!({ "model": MODEL, "messages": messages, "max_tokens": 8 }))
    };
    let said = |role: &str| json!({ "role": role, "content": "Hi" });
    let history = [images::question(&images::pictures()[0]), said("assistant"), said("user")];
    let assert_blind = || {
        let (status, refusal) = chat(&history[..1]);
        assert!(status == 400 && refusal.to_string().contains("pomona update"), "{refusal}");
        let (status, answer) = chat(&history);
        assert!(status == 200 && answer["usage"]["unseen_images"] == 1, "{answer}");
    };

    old.start_node("echo");
    eventually("the old node has the model", SOON, || holders(&coordinator, MODEL) == 1);
    assert_blind();

    // An updated node may be the next to connect.
    old.stop();
    eventually("nobody can tell", SOON, || chat(&history[..1]).0 == 503);
    old.start_node("echo");

    new.install(programs());
    new.start_node("echo:10");
    eventually("the model sees without a new pull", SOON, || {
        holders(&coordinator, MODEL) == 2 && images::is_listed_with_vision(port, MODEL) == Some(true)
    });
    std::thread::scope(|scope| {
        let clients = [(); REQUESTS].map(|()| scope.spawn(|| chat(&history[..1])));
        for client in clients {
            let (status, answer) = client.join().unwrap();
            assert!(status == 200 && answer["usage"]["unseen_images"].is_null(), "{answer}");
            assert_eq!(answer["pomona"][0]["node"], new.node_id().trim());
        }
    });

    // The coordinator now knows that the model sees, but no node that is left can show it an image.
    new.stop();
    eventually("only the old node is left", SOON, || holders(&coordinator, MODEL) == 1);
    assert_blind();
    REQUESTS
}
