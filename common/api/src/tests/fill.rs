//! Inline completion by `suffix` and by `/infill`.

use std::sync::Arc;

use pomona_common::{Class, ClassReason, Request};
use serde_json::{Value, json};

use super::reciter::{PAUSE, Reciter};
use crate::request::completion::Protocol;

/// Ids of the reciter's marks.
const PREFIX: u32 = 128;
const SUFFIX: u32 = 129;
const MIDDLE: u32 = 130;
const END: u32 = 131;

fn last(model: &Reciter) -> Request {
    model.requests.lock().unwrap().last().unwrap().clone()
}

/// Asks as llama.vim does, with these fields on top.
async fn infill(model: &Arc<Reciter>, fields: Value) -> Vec<Value> {
    let mut body = json!({
        "model": "", "input_prefix": "a\n", "prompt": "b", "input_suffix": "c", "input_extra": [], "n_predict": 99,
        "stop": [], "top_k": 40, "top_p": 0.9, "samplers": ["top_k", "top_p", "infill"], "id_slot": 0,
        "cache_prompt": true, "t_max_prompt_ms": 500,
    });
    for (name, value) in fields.as_object().unwrap() {
        body[name] = value.clone();
    }
    model.ask(Protocol::Infill, &body).await
}

#[tokio::test]
async fn suffix_and_written_marks_make_an_editors_request() {
    let model = Reciter::with_marks("x");
    let written = "<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>";
    for mut fields in [json!({ "prompt": "a", "suffix": "b" }), json!({ "prompt": written })] {
        let answer = model.ask(Protocol::Text, &fields).await;
        assert_eq!(answer[0]["choices"][0]["text"], "x", "{answer:?}");
        let asked = last(&model);
        assert_eq!(*asked.prompt, [PREFIX, 97, SUFFIX, 98, MIDDLE]);
        assert_eq!(asked.stop_tokens, [PREFIX, SUFFIX, MIDDLE]);
        assert_eq!((asked.class, asked.class_reason), (Class::Interactive, ClassReason::Client));
        assert_eq!(asked.sampling.temperature, 0.2);
        fields["temperature"] = 0.9.into();
        fields["service_tier"] = "flex".into();
        model.ask(Protocol::Text, &fields).await;
        let asked = last(&model);
        assert_eq!((asked.sampling.temperature, asked.class), (0.9, Class::Batch));
    }
    let plain = json!({ "prompt": "a", "suffix": "", "stop": ["<|end|>", "b"] });
    model.ask(Protocol::Text, &plain).await;
    let asked = last(&model);
    assert_eq!((&asked.prompt[..], &asked.stop_tokens[..]), (&[97][..], &[END][..]));
    assert_eq!((asked.sampling.temperature, asked.class_reason), (1.0, ClassReason::Default));
}

#[tokio::test]
async fn infill_answers_in_llama_servers_shapes() {
    let model = Reciter::with_marks("xyz");
    let whole = infill(&model, json!({})).await.remove(0);
    assert_eq!(whole["prompt"], "<|fim_prefix|>a\nb<|fim_suffix|>c<|fim_middle|>", "{whole}");
    assert_eq!((&whole["model"], &whole["stop_type"]), (&json!("m"), &json!("eos")));
    let names = ["content", "timings/prompt_n", "timings/predicted_n", "truncated", "unknown"];
    let selected = infill(&model, json!({ "response_fields": names, "n_cmpl": 2 })).await;
    let one =
        json!({ "content": "xyz", "timings/prompt_n": 7, "timings/predicted_n": 3, "truncated": false });
    assert_eq!(selected, [json!([one, one])]);
    let events = infill(&model, json!({ "stream": true, "stop": ["z"] })).await;
    let content = events.iter().filter_map(|event| event["content"].as_str());
    assert_eq!(content.collect::<String>(), "xy");
    let end = events.last().unwrap();
    assert_eq!((&end["stop"], &end["stopping_word"]), (&json!(true), &json!("z")));
}

#[tokio::test(start_paused = true)]
async fn infill_ends_at_less_indentation_or_after_its_time() {
    let model = Reciter::with_marks(&format!("a\n  b{PAUSE}c\n  d\ne"));
    for (fields, content) in
        [(json!({ "n_indent": 2 }), "a\n  bc\n  d\n"), (json!({ "t_max_predict_ms": 5000 }), "a\n  bc")]
    {
        let answer = infill(&model, fields).await.remove(0);
        assert_eq!((&answer["content"], &answer["stop_type"]), (&json!(content), &json!("limit")));
    }
}

#[tokio::test]
async fn zero_tokens_fill_the_cache_as_background_work() {
    let model = Reciter::with_marks("x");
    let answer = infill(&model, json!({ "n_predict": 0 })).await;
    assert_eq!(answer[0]["content"], "", "{answer:?}");
    let asked = last(&model);
    assert_eq!((asked.class, asked.max_tokens), (Class::Background, 1));
}

#[tokio::test]
async fn only_infill_shortens_a_prompt_beyond_the_context() {
    let (model, long) = (Reciter::with_marks("x"), "a".repeat(3000));
    let answer = infill(&model, json!({ "input_prefix": long })).await;
    assert_eq!(answer[0]["truncated"], true, "{answer:?}");
    let answer = model.ask(Protocol::Text, &json!({ "prompt": long, "suffix": "b" })).await;
    assert_eq!(answer[0]["error"]["code"], "context_length_exceeded", "{answer:?}");
}

#[tokio::test]
async fn bad_requests_and_models_without_marks_are_refused_with_the_cause() {
    let model = Reciter::new("x");
    for (fields, cause) in [
        (json!({}), "no model was found"),
        (json!({ "model": "m" }), "`m` cannot fill in the middle"),
        (json!({ "input_suffix": null }), "`input_suffix` is missing"),
        (json!({ "input_extra": [{ "filename": "f" }] }), "`input_extra` must be"),
        (json!({ "n_cmpl": 129 }), "`n_cmpl` must be"),
        (json!({ "grammar": "root" }), "`grammar` is not supported"),
        (json!({ "top_n_sigma": 1 }), "`top_n_sigma` is not supported"),
        (json!({ "repeat_penalty": 1.2, "repeat_last_n": 8 }), "`repeat_last_n` is not supported"),
    ] {
        let answer = infill(&model, fields).await.remove(0);
        assert!(answer["error"]["message"].to_string().contains(cause), "{answer}");
    }
    for (fields, cause) in [
        (json!({ "prompt": "a", "suffix": "b" }), "cannot fill in the middle"),
        (json!({ "prompt": [1], "suffix": "b" }), "`prompt` must be text"),
        (json!({ "prompt": "a", "suffix": "b", "echo": true }), "`echo` must be"),
    ] {
        let answer = model.ask(Protocol::Text, &fields).await.remove(0);
        assert!(answer["error"]["message"].to_string().contains(cause), "{answer}");
    }
    assert!(model.requests.lock().unwrap().is_empty());
}
