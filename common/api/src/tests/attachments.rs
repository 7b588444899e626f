//! Files in messages: a text file is read, and any other is refused if a user has just sent it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::reciter::Reciter;
use crate::request::completion::Protocol::{self, Chat, Messages, Responses};

const PROTOCOLS: [Protocol; 3] = [Chat, Messages, Responses];
const PDF: &[u8] = b"%PDF-1.4\n1 0 obj (Total: 812)";
const NOTE: &str = "[A document (invoice.pdf), which this model cannot read]";

fn file(protocol: Protocol, name: &str, bytes: &[u8]) -> Value {
    let (media_type, data) = ("application/octet-stream", STANDARD.encode(bytes));
    let url = format!("data:{media_type};base64,{data}");
    match protocol {
        Messages => {
            let source = json!({ "type": "base64", "media_type": media_type, "data": data });
            json!({ "type": "document", "title": name, "source": source })
        }
        Responses => json!({ "type": "input_file", "filename": name, "file_data": url }),
        _ => json!({ "type": "file", "file": { "filename": name, "file_data": url } }),
    }
}

fn say(role: &str, content: impl Into<Value>) -> Value {
    json!({ "role": role, "content": content.into() })
}

/// The prompt, or the message of the refusal.
async fn prompt(protocol: Protocol, messages: &[Value]) -> Result<String, String> {
    let model = Reciter::new("812");
    let field = if protocol == Responses { "input" } else { "messages" };
    let response = model.send(protocol, &json!({ field: messages })).await;
    let status = response.status().as_u16();
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let body: Value = serde_json::from_slice(&body).unwrap();
    match status {
        200 => Ok(model.last_prompt()),
        400 => Err(body["error"]["message"].as_str().unwrap().to_owned()),
        _ => panic!("{status}: {body}"),
    }
}

#[tokio::test]
async fn a_text_file_is_read_however_it_was_saved() {
    let wide: Vec<u8> = "\u{feff}Total: 812".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for protocol in PROTOCOLS {
        for bytes in [b"Total: 812", "\u{feff}Total: 812".as_bytes(), &wide] {
            let messages = [say("user", [file(protocol, "invoice.csv", bytes)])];
            assert_eq!(
                prompt(protocol, &messages).await.unwrap(),
                "(user)invoice.csv:\nTotal: 812(assistant)"
            );
        }
    }
}

#[tokio::test]
async fn another_file_is_refused_with_its_name_its_cause_and_a_remedy() {
    for protocol in PROTOCOLS {
        for (name, bytes, cause) in [
            ("invoice.pdf", PDF, "it is a PDF"),
            ("invoice.txt", PDF, "it is a PDF"),
            ("invoice.pdf", b"\xef\xbb\xbf%PDF-1.4", "it is a PDF"),
            ("invoice.txt", b"\n", "it is empty"),
            ("invoice.xlsx", b"PK\x03\x04\x14\0\0\0", "line 1 is not UTF-8"),
            ("invoice.csv", b"name\nM\xfcller", "line 2 is not UTF-8"),
        ] {
            let said = prompt(protocol, &[say("user", [file(protocol, name, bytes)])]).await.unwrap_err();
            // With Anthropic's words for an image, Claude Code would keep the file.
            assert!(!said.contains("process image"), "{said}");
            assert!(
                [name, cause, "send the content as text"].iter().all(|part| said.contains(part)),
                "{said}"
            );
        }
    }

    for (protocol, part, cause) in [
        (Chat, json!({ "type": "input_audio", "input_audio": { "data": "AAAA", "format": "wav" } }), "sound"),
        (Chat, json!({ "type": "video_url", "video_url": { "url": "data:video/mp4;base64,AAAA" } }), "video"),
        (Chat, json!({ "type": "file", "file": { "file_id": "file-1" } }), "never fetched"),
        (Chat, json!({ "type": "file", "file": { "file_id": "f", "file_data": "" } }), "never fetched"),
        (Chat, json!({ "type": "file", "text": "Total?", "file": { "file_data": "JVBERi0x" } }), "a PDF"),
        (Chat, json!({ "type": "resource", "resource": { "blob": "JVBERi0x" } }), "a PDF"),
        (Chat, json!({ "type": "hologram", "data": "AAAA" }), "`hologram`"),
        (
            Responses,
            json!({ "type": "input_file", "file_url": "https://example.com/a.txt" }),
            "never fetched",
        ),
        (
            Messages,
            json!({ "type": "document", "source": { "type": "file", "file_id": "f" } }),
            "never fetched",
        ),
        (Messages, json!({ "type": "container_upload", "file_id": "f" }), "never fetched"),
    ] {
        let said = prompt(protocol, &[say("user", [part])]).await.unwrap_err();
        assert!(said.contains(cause), "{said}");
    }

    let beside = |images: Value| [json!({ "role": "user", "content": "Hi", "images": images })];
    assert!(prompt(Chat, &beside(json!(["AAAA"]))).await.unwrap_err().contains("`images`"));
    assert_eq!(prompt(Chat, &beside(json!([]))).await.unwrap(), "(user)Hi(assistant)");
}

#[tokio::test]
async fn a_file_counts_as_just_sent_until_a_turn_follows_its_question() {
    for protocol in PROTOCOLS {
        let pdf = file(protocol, "invoice.pdf", PDF);
        let text =
            json!({ "type": if protocol == Responses { "input_text" } else { "text" }, "text": "Total?" });
        let (alone, with_question) = (say("user", [pdf.clone()]), say("user", [pdf, text]));
        for (messages, is_refused) in [
            ([alone.clone(), say("user", "Total?")].to_vec(), true),
            (vec![alone.clone(), say("user", [file(protocol, "a.txt", b"A")]), say("user", "Total?")], true),
            (
                vec![say("user", "Hi"), say("assistant", "Yes?"), alone.clone(), say("system", "Be brief.")],
                true,
            ),
            (vec![with_question.clone(), say("user", " ")], true),
            ([with_question.clone(), say("system", "Be brief.")].to_vec(), true),
            ([with_question.clone(), say("assistant", "It is")].to_vec(), true),
            ([alone, say("assistant", "Yes?"), say("user", "Hi")].to_vec(), false),
            // The client has kept the refused message, and its user goes on.
            ([with_question, say("user", "Never mind.")].to_vec(), false),
        ] {
            let has_note = prompt(protocol, &messages).await.ok().map(|prompt| prompt.contains(NOTE));
            assert_eq!(has_note, (!is_refused).then_some(true), "{protocol:?}: {messages:?}");
        }
    }
}

#[tokio::test]
async fn a_file_in_a_tools_result_becomes_a_note() {
    let [chat, block, item] = PROTOCOLS.map(|protocol| file(protocol, "invoice.pdf", PDF));
    let call = json!({ "id": "c", "type": "function", "function": { "name": "read", "arguments": "{}" } });
    let used = say("assistant", [json!({ "type": "tool_use", "id": "c", "name": "read", "input": {} })]);
    let result = |content: Value| json!({ "type": "tool_result", "tool_use_id": "c", "content": content });
    for (protocol, messages) in [
        (
            Chat,
            vec![
                json!({ "role": "assistant", "tool_calls": [call] }),
                json!({ "role": "tool", "tool_call_id": "c", "content": "Read." }),
                say("user", [chat]),
            ],
        ),
        (Messages, vec![used.clone(), say("user", [result(json!([block]))])]),
        (Messages, vec![used, say("user", [result("Read.".into()), block])]),
        (
            Responses,
            vec![
                json!({ "type": "function_call", "call_id": "c", "name": "read", "arguments": "{}" }),
                json!({ "type": "function_call_output", "call_id": "c", "output": [item] }),
            ],
        ),
    ] {
        let messages = [vec![say("user", "Total?")], messages].concat();
        assert!(prompt(protocol, &messages).await.unwrap().contains(NOTE), "{messages:?}");
    }
}
