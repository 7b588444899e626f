//! Images in every protocol: the prompts that they give, and what becomes of those that a model cannot get.

mod seer;

use std::assert_matches;

use pomona_common::vision::is_image_id;
use pomona_common::{BatchEndpoint, Request};
use serde_json::{Value, json};

use self::seer::{Cluster, IMAGE_TOKEN, Seer, Turn, conversation, data_url, fixture, prompt_text};
use crate::request::completion::Protocol;
use crate::request::images::NOTE;
use crate::{LineOutcome, run_line};

const PROTOCOLS: [Protocol; 4] =
    [Protocol::Chat, Protocol::Responses, Protocol::Messages, Protocol::OllamaChat];
const CHAT: &str = "/v1/chat/completions";
const COUNT: &str = "/v1/messages/count_tokens";

fn url(name: &str) -> String {
    data_url(&fixture(name))
}

/// A valid PNG header with these sides, before the pixels of a smaller image.
fn with_header(width: u32, height: u32) -> String {
    let mut file = fixture("a.png");
    file[16..20].copy_from_slice(&width.to_be_bytes());
    file[20..24].copy_from_slice(&height.to_be_bytes());
    let mut crc = flate2::Crc::new();
    crc.update(&file[12..29]);
    file[29..33].copy_from_slice(&crc.sum().to_be_bytes());
    data_url(&file)
}

/// Addresses that no model can read, each with a part of its remedy.
fn unreadable() -> [(String, &'static str); 4] {
    [
        (data_url(&fixture("a.png")[..2000]), "damaged"),
        (data_url(b"\0\0\0\x18ftypheic\0\0\0\0mif1heic"), "HEIC"),
        (with_header(9000, 9000), "megapixels"),
        ("https://example.invalid/a.png".to_owned(), "URL"),
    ]
}

/// Asserts that a request has exactly these files, and image ids in their places only.
fn assert_images(request: &Request, names: &[&str]) {
    let files = request.images.iter().map(|image| image.file.to_vec());
    assert!(files.eq(names.iter().map(|name| fixture(name))), "{names:?}");
    for (at, id) in (0u32..).zip(request.prompt.iter()) {
        let mut images = request.images.iter();
        let is_within = images.any(|image| (image.start..image.end).contains(&at));
        assert_eq!(is_image_id(*id), is_within, "{at}");
    }
}

#[tokio::test]
async fn the_prompt_is_transformers_with_image_ids_in_the_placeholders() {
    let seer = Seer::new(Cluster::Current);
    let golden: Value = serde_json::from_slice(&fixture("golden.json")).unwrap();
    let mut body = conversation(Protocol::Chat, Turn::Last, &url("a.png"));
    body["n"] = 2.into();
    seer.ask(CHAT, &body).await;
    let requests = seer.take();
    assert_eq!(requests.len(), 2);
    for request in &requests {
        let placeholder = |id: &u32| if is_image_id(*id) { IMAGE_TOKEN } else { *id };
        let prompt: Value = request.prompt.iter().map(placeholder).collect();
        assert_eq!(prompt, golden["one"]["prompt"]);
        assert_images(request, &["a.png"]);
        assert_eq!((request.images[0].width, request.images[0].height), (320, 224));
    }
    let body = conversation(Protocol::Messages, Turn::Last, &url("a.png"));
    let counted = seer.ask(COUNT, &body).await;
    assert_eq!(counted, json!({ "input_tokens": requests[0].prompt.len() }));
}

#[tokio::test]
async fn every_protocol_shows_images_of_users_and_of_tools() {
    let seer = Seer::new(Cluster::Current);
    for turn in [Turn::Last, Turn::Earlier, Turn::ToolResult] {
        for protocol in PROTOCOLS {
            let body = conversation(protocol, turn, &url("b.png"));
            let answer = seer.ask(protocol.path(), &body).await.to_string();
            assert!(!answer.contains("unseen_images"), "{answer}");
            assert_images(&seer.take()[0], &["b.png"]);
        }
    }
    let line = conversation(Protocol::Chat, Turn::Last, &url("a.png")).to_string();
    let outcome = run_line(&seer, None, BatchEndpoint::Chat, line.into()).await;
    assert_matches!(outcome, LineOutcome::Done(result) if result.status == 200);
    assert_images(&seer.take()[0], &["a.png"]);
}

#[tokio::test]
async fn a_stored_response_keeps_its_image_and_its_prefix() {
    let (seer, path) = (Seer::new(Cluster::Current), Protocol::Responses.path());
    let body = conversation(Protocol::Responses, Turn::Last, &url("a.png"));
    let first = seer.ask(path, &body).await;
    let mut body = conversation(Protocol::Responses, Turn::Last, &url("b.png"));
    body["previous_response_id"] = first["id"].clone();
    seer.ask(path, &body).await;
    let requests = seer.take();
    assert_images(&requests[1], &["a.png", "b.png"]);
    let end = requests[0].images[0].end as usize;
    assert_eq!(requests[0].prompt[..end], requests[1].prompt[..end]);
}

#[tokio::test]
async fn images_beyond_the_context_are_refused_by_their_headers_and_detail() {
    let seer = Seer::new(Cluster::Current);
    // A decoder would find this file damaged.
    let large = with_header(4096, 4096);
    for (protocol, image) in
        [(Protocol::Chat, "/messages/0/content/0/image_url"), (Protocol::Responses, "/input/0/content/0")]
    {
        for (detail, part) in [("high", "context_length_exceeded"), ("low", "damaged")] {
            let mut body = conversation(protocol, Turn::Last, &large);
            body.pointer_mut(image).unwrap()["detail"] = detail.into();
            let (status, text) = seer.send(protocol.path(), &body).await;
            assert!(status == 400 && text.contains(part), "{detail}: {text}");
        }
    }
}

#[tokio::test]
async fn an_unreadable_image_is_refused_when_just_sent_and_else_becomes_a_note() {
    let seer = Seer::new(Cluster::Current);
    for (url, remedy) in unreadable() {
        for protocol in PROTOCOLS {
            let body = conversation(protocol, Turn::Last, &url);
            let (status, text) = seer.send(protocol.path(), &body).await;
            assert!(status == 400 && text.contains(remedy), "{remedy}: {text}");
            assert!(seer.take().is_empty());
            for turn in [Turn::Earlier, Turn::ToolResult] {
                seer.ask(protocol.path(), &conversation(protocol, turn, &url)).await;
                let request = seer.take().remove(0);
                assert_images(&request, &[]);
                assert!(prompt_text(&request).contains(remedy), "{protocol:?} {turn:?}");
            }
        }
    }
}

#[tokio::test]
async fn every_protocol_counts_its_notes_beside_the_images_that_are_seen() {
    let seer = Seer::new(Cluster::Current);
    let mixed = |protocol: Protocol| {
        let field = if protocol == Protocol::Responses { "input" } else { "messages" };
        let mut body = conversation(protocol, Turn::Earlier, &unreadable()[0].0);
        body[field][2] = conversation(protocol, Turn::Last, &url("b.png"))[field][0].clone();
        body
    };
    for protocol in PROTOCOLS {
        let mut body = mixed(protocol);
        let answer = seer.ask(protocol.path(), &body).await;
        assert_eq!(answer.get("usage").unwrap_or(&answer)["unseen_images"], 1, "{answer}");
        assert_images(seer.take().last().unwrap(), &["b.png"]);
        body["stream"] = true.into();
        body["stream_options"] = json!({ "include_usage": true });
        let (_, text) = seer.send(protocol.path(), &body).await;
        assert!(text.contains(r#""unseen_images":1"#), "{text}");
    }
    let counted = seer.ask(COUNT, &mixed(Protocol::Messages)).await;
    assert_eq!(counted["unseen_images"], 1);
}

#[tokio::test]
async fn text_models_refuse_a_new_image_and_get_notes_for_others() {
    let (seer, model, remedy) = (Seer::new(Cluster::Current), "blind", "reads text only");
    for turn in [Turn::Last, Turn::Earlier, Turn::ToolResult] {
        let mut body = conversation(Protocol::Chat, turn, &url("a.png"));
        body["model"] = model.into();
        let (status, text) = seer.send(CHAT, &body).await;
        if turn == Turn::Last {
            assert!(status == 400 && text.contains(remedy), "{text}");
            continue;
        }
        assert!(status == 200 && text.contains(r#""unseen_images":1"#), "{text}");
        let request = seer.take().remove(0);
        assert_images(&request, &[]);
        assert!(prompt_text(&request).contains(NOTE));
    }
}

/// Claude Code repeats a refused image in every later turn, unless the error begins with these words.
#[tokio::test]
async fn every_refused_image_has_anthropics_wording_in_its_protocol_only() {
    let good = [(Cluster::Current, "blind", url("a.png"))];
    let bad = unreadable().into_iter().map(|(url, _)| (Cluster::Current, "m", url));
    for (cluster, model, url) in good.into_iter().chain(bad) {
        let seer = Seer::new(cluster);
        for protocol in [Protocol::Messages, Protocol::Chat] {
            let mut body = conversation(protocol, Turn::Last, &url);
            body["model"] = model.into();
            let (status, text) = seer.send(protocol.path(), &body).await;
            let has_wording = text.contains(r#""message":"Could not process image: "#);
            assert_eq!((status, has_wording), (400, protocol == Protocol::Messages), "{text}");
        }
    }
}

#[tokio::test]
async fn images_get_503_until_a_node_has_said_whether_the_model_sees() {
    for turn in [Turn::Last, Turn::Earlier, Turn::ToolResult] {
        let seer = Seer::new(Cluster::Reconnecting);
        let body = conversation(Protocol::Chat, turn, &url("a.png"));
        let (status, text) = seer.send(CHAT, &body).await;
        assert_eq!(status, 503, "{turn:?}: {text}");
        seer.ask(CHAT, &body).await;
        assert_images(seer.take().last().unwrap(), &["a.png"]);
    }
}

#[tokio::test]
async fn text_gets_503_and_no_other_sampling_until_a_node_has_told_the_models_settings() {
    let seer = Seer::new(Cluster::Reconnecting);
    let body = json!({ "model": "m", "messages": [{ "role": "user", "content": "Hi" }] });
    assert_eq!(seer.send(CHAT, &body).await.0, 503);
    assert!(seer.take().is_empty());
    seer.ask(CHAT, &body).await;
}

#[tokio::test]
async fn a_cloud_gets_notes_and_never_a_new_image() {
    let seer = Seer::new(Cluster::Full);
    for (turn, unseen) in [(Turn::Last, Value::Null), (Turn::ToolResult, json!(1))] {
        let body = conversation(Protocol::Chat, turn, &url("a.png"));
        assert_eq!(seer.ask(CHAT, &body).await["usage"]["unseen_images"], unseen);
    }
    let bodies = seer.cloud_bodies.lock().unwrap();
    assert!(bodies.len() == 1 && bodies[0].contains(NOTE) && !bodies[0].contains("base64"));
}

#[tokio::test]
async fn an_adopted_server_gets_addresses_unread_and_notes_for_older_uploads() {
    let (seer, address) = (Seer::new(Cluster::Current), "https://example.invalid/a.png");
    let mut body = conversation(Protocol::Responses, Turn::Last, address);
    body["model"] = "adopted".into();
    body["input"][0]["content"][1] = json!({ "type": "input_image", "file_id": "file-1" });
    let later = [("assistant", "A pear."), ("user", "Sure?")];
    body["input"]
        .as_array_mut()
        .unwrap()
        .extend(later.map(|(role, text)| json!({ "role": role, "content": text })));
    let answer = seer.ask(Protocol::Responses.path(), &body).await;
    assert_eq!(answer["usage"]["unseen_images"], 1);
    let request = seer.take().remove(0);
    let sent = request.task.text().unwrap().body.as_deref().unwrap();
    assert!(request.images.is_empty() && sent.contains(address) && sent.contains(NOTE));
}

#[tokio::test]
async fn ollamas_context_continues_after_an_image_and_never_has_its_ids() {
    let (seer, path) = (Seer::new(Cluster::Current), Protocol::OllamaGenerate.path());
    let mut context = json!([]);
    for name in ["a.png", "b.png"] {
        let url = url(name);
        let images = [url.split_once(',').unwrap().1];
        let body =
            json!({ "model": "m", "stream": false, "prompt": "And?", "images": images, "context": context });
        context = seer.ask(path, &body).await["context"].clone();
        let request = seer.take().remove(0);
        assert_images(&request, &[name]);
        assert_eq!(prompt_text(&request).contains(NOTE), name == "b.png");
    }
}

#[tokio::test]
async fn clients_cannot_send_image_ids() {
    let (seer, ids) = (Seer::new(Cluster::Current), [5, (1u32 << 31) | 5]);
    for (protocol, body) in [
        (Protocol::Text, json!({ "model": "m", "prompt": ids, "echo": true })),
        (Protocol::OllamaGenerate, json!({ "model": "m", "prompt": "Hi", "context": ids })),
    ] {
        assert_eq!(seer.send(protocol.path(), &body).await.0, 400, "{protocol:?}");
    }
    assert!(seer.take().is_empty());
}

#[tokio::test]
async fn lists_say_which_models_see() {
    let seer = Seer::new(Cluster::Current);
    let models = seer.ask("/v1/models", &Value::Null).await;
    let tags = seer.ask("/api/tags", &Value::Null).await;
    let has_vision = |model: &Value| model["capabilities"].as_array().unwrap().contains(&json!("vision"));
    for (nth, (name, sees)) in [("m", true), ("blind", false), ("adopted", false)].into_iter().enumerate() {
        let one = seer.ask(&format!("/v1/models/{name}"), &Value::Null).await;
        assert!(models["data"][nth]["vision"] == sees && one["vision"] == sees, "{name}");
        let shown = seer.ask("/api/show", &json!({ "model": name })).await;
        assert_eq!([has_vision(&tags["models"][nth]), has_vision(&shown)], [sees; 2], "{name}");
    }
}

#[tokio::test]
async fn an_old_image_beyond_the_limit_of_a_body_becomes_a_note_and_a_new_one_is_refused() {
    let huge = url("a.png").replace('=', "") + &"A".repeat(pomona_common::limits::CHAT_BODY_BYTES);
    let seer = Seer::new(Cluster::Current);
    for protocol in PROTOCOLS {
        let answer = seer.ask(protocol.path(), &conversation(protocol, Turn::Earlier, &huge)).await;
        assert!(answer.to_string().contains("\"unseen_images\":1"), "{answer}");
        assert!(prompt_text(&seer.take()[0]).contains(NOTE), "{protocol:?}");
    }

    let (status, text) = seer.send(CHAT, &conversation(Protocol::Chat, Turn::Last, &huge)).await;
    assert!(status == 413 && text.contains("last message"), "{text}");
}

#[tokio::test]
async fn an_adopted_server_goes_without_the_fields_that_were_ignored() {
    let seer = Seer::new(Cluster::Current);
    let mut body = json!({
        "model": "adopted", "messages": [{ "role": "user", "content": "Hi" }],
        "repeat_penalty": 1.1, "n_probs": 2, "stop_sequences": ["a", "b", "c", "d", "e"],
    });
    seer.ask(CHAT, &body).await;

    body["repetition_penalty"] = 1.1.into();
    assert_eq!(seer.send(CHAT, &body).await.0, 400);
}
