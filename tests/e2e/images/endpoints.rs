//! Every protocol and command shows a model its images, wherever the model is.

use pomona_tests::batches::{Client, create_key, input};
use pomona_tests::images::{is_listed_with_vision, pictures};
use pomona_tests::{Machine, SOON, eventually, post_to};
use serde_json::json;

use super::protocol::{Answer, Image, MAX_TOKENS, Place, Protocol, QUESTION, count_tokens, printable};
use super::{QWEN, machine, start_node};
use crate::coordinators::leads;
use crate::families::{RANDOM_MODEL, pull_random_model};

#[test]
fn real_engine_sees_in_every_protocol_and_at_every_endpoint() {
    let mut coordinator = Machine::empty();
    coordinator.turn_off_copies_on_demand();
    coordinator.start_coordinator();
    eventually("the founder leads", SOON, || leads(&coordinator));
    let mut rack = machine(&[QWEN]);
    pull_random_model(&rack, RANDOM_MODEL);
    start_node(&coordinator, &mut rack, "rack");
    let mut laptop = Machine::empty();
    laptop.join(&coordinator, &["token", "create", "--role", "laptop"]);
    laptop.start_node("none");
    let ports = [rack.node, coordinator.coordinator, laptop.node];
    for port in ports {
        lists_say_which_models_see(port);
    }

    let images = pictures().map(|file| Image::read(&file));
    for place in [Place::LastQuestion, Place::ToolResult] {
        let expected = chat_answers(rack.node, place, &images);
        for port in ports {
            for (image, expected) in images.iter().zip(&expected) {
                protocols_agree(port, place, image, expected);
            }
        }
    }
    let expected = chat_answers(rack.node, Place::LastQuestion, &images);
    for machine in [&rack, &coordinator, &laptop] {
        chat_command_sees(machine, &expected[0]);
    }
    // Without a coordinator of its own, `model show` knows only the machine's store.
    for machine in [&rack, &coordinator] {
        show_says_which_models_see(machine);
    }
    a_batch_sees(&coordinator, laptop.node, &images, &expected);
}

fn lists_say_which_models_see(port: u16) {
    for (model, sees) in [(QWEN, true), (RANDOM_MODEL, false)] {
        eventually("the model is listed as it is", SOON, || is_listed_with_vision(port, model) == Some(sees));
        let (status, shown) = post_to(port, "/api/show", &json!({ "model": model }));
        assert_eq!(status, 200, "{shown}");
        let capabilities = shown["capabilities"].as_array().unwrap();
        assert_eq!(capabilities.contains(&json!("vision")), sees, "{model}: {shown}");
    }
}

/// Asserts that the answers depend on the pixels.
fn chat_answers(port: u16, place: Place, images: &[Image; 2]) -> [Answer; 2] {
    let [first, second] = images.each_ref().map(|image| Protocol::Chat.ask(port, place, image));
    assert_eq!((first.unseen_images, second.unseen_images), (None, None));
    assert_eq!(first.prompt_tokens, second.prompt_tokens);
    assert_ne!(first.text, second.text, "{place:?}");
    [first, second]
}

fn protocols_agree(port: u16, place: Place, image: &Image, expected: &Answer) {
    for protocol in Protocol::ALL {
        assert_eq!(&protocol.ask(port, place, image), expected, "{protocol:?}, {place:?}");
    }
    let counted = json!({ "input_tokens": expected.prompt_tokens });
    assert_eq!(count_tokens(port, place, image), (200, counted), "{place:?}");
}

fn chat_command_sees(machine: &Machine, expected: &Answer) {
    let ([picture, _], max_tokens) = (pictures(), MAX_TOKENS.to_string());
    let chat = ["chat", "--model", QWEN, "--image", picture.to_str().unwrap()];
    let options = ["--temperature", "0", "--max-tokens", max_tokens.as_str(), QUESTION];
    let (is_answered, text, errors) = machine.pomona(&[chat, options].concat());
    assert!(is_answered && !errors.contains("without seeing"), "{errors}");
    assert_eq!(printable(&text), expected.text);
}

fn show_says_which_models_see(machine: &Machine) {
    for (model, sees) in [(QWEN, true), (RANDOM_MODEL, false)] {
        assert_eq!(machine.json(&["model", "show", model])["vision"], sees, "{model}");
    }
}

fn a_batch_sees(coordinator: &Machine, port: u16, images: &[Image; 2], expected: &[Answer; 2]) {
    let key = &create_key(coordinator, "jobs", &[]);
    let client = Client { port, key };
    client.wait_ready();
    let chats = images.iter().map(|image| Protocol::Chat.body(Place::LastQuestion, image));
    let output = client.complete_output(&client.submit(&input(chats)), images.len());
    for (line, expected) in output.iter().zip(expected) {
        assert_eq!(&Protocol::Chat.read(&line["response"]["body"]), expected);
    }
}
