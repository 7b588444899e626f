//! Behaviour that only trained weights show: thinking on and off, a tool loop, and the descriptions in a schema.

use std::path::Path;
use std::time::Duration;

use pomona_tests::{Cluster, eventually, installed};
use serde_json::{Value, json};

use crate::golden;

const THINKING_MODEL: &str = "smollm3";
/// Each token of this model reads 12 GB on a CPU.
const GOLDEN_TOKENS: usize = 16;
const SLOW_TIMEOUT: Duration = Duration::from_mins(20);
/// Replaces the template's own instructions of 250 tokens.
const SYSTEM: &str = "Be brief.";

const CITIES: [&str; 11] =
    ["Oslo", "Madrid", "Lima", "Cairo", "Dublin", "Tokyo", "Quito", "Vienna", "Nairobi", "Hanoi", "Porto"];
/// Descriptions of one field, each with the index of the right city in a trip.
const DESCRIPTIONS: [(&str, usize); 2] =
    [("the city where the trip begins", 0), ("the city where the trip ends", 1)];

fn serve(folder: &Path, name: &str) -> Cluster {
    let cluster = Cluster::in_f32();
    let (ok, _, errors) = cluster.pomona(&["model", "pull", "--name", name, folder.to_str().unwrap()]);
    assert!(ok, "{errors}");

    eventually("it is loaded", SLOW_TIMEOUT, || {
        let status = cluster.json(&["status"]);
        status["loaded"].as_array().into_iter().flatten().any(|loaded| loaded == name)
    });
    cluster
}

/// The message of a greedy answer.
fn chat(cluster: &Cluster, model: &str, mut body: Value) -> Value {
    body["model"] = model.into();
    body["temperature"] = 0.into();
    let agent: ureq::Agent =
        ureq::Agent::config_builder().timeout_global(Some(SLOW_TIMEOUT)).proxy(None).build().into();
    let mut response = agent.post(format!("{}/chat/completions", cluster.base())).send_json(&body).unwrap();

    let answer: Value = response.body_mut().read_json().unwrap();
    answer["choices"][0]["message"].clone()
}

fn city_format(description: &str) -> Value {
    let city = json!({ "type": "string", "description": description });
    json!({ "type": "object", "properties": { "city": city }, "required": ["city"], "additionalProperties": false })
}

fn response_format(schema: &Value) -> Value {
    json!({ "type": "json_schema", "json_schema": { "name": "trip", "schema": schema } })
}

fn city_of(message: &Value) -> Value {
    serde_json::from_str::<Value>(message["content"].as_str().unwrap_or_default()).unwrap_or_default()["city"]
        .take()
}

#[test]
#[ignore = "large: `cargo xtask test models`"]
fn a_thinking_model_matches_mlx_lm_thinks_calls_a_tool_and_follows_a_schema() {
    let folder = installed("POMONA_TEST_THINKING_MODEL");
    // Both programs at once would take 25 GB.
    let goldens = golden::live(&installed("POMONA_TEST_ORACLE"), &folder, 10, GOLDEN_TOKENS);
    let cluster = serve(&folder, THINKING_MODEL);
    golden::assert_same_tokens(&cluster, THINKING_MODEL, &goldens, GOLDEN_TOKENS);

    let ask = |mut body: Value, turns: &[Value]| {
        body["messages"] =
            [json!({ "role": "system", "content": SYSTEM })].iter().chain(turns).cloned().collect();
        let message = chat(&cluster, THINKING_MODEL, body);
        println!("{message}");
        message
    };
    let user = |text: &str| json!({ "role": "user", "content": text });
    let reasoning = |message: &Value| message["reasoning_content"].as_str().unwrap_or_default().to_owned();

    let question = [user("What is the capital of Norway?")];
    assert_ne!(reasoning(&ask(json!({ "max_tokens": 12 }), &question)), "");
    let plain = ask(json!({ "max_tokens": 12, "reasoning_effort": "none" }), &question);
    assert!(reasoning(&plain).is_empty() && plain["content"].as_str().unwrap().contains("Oslo"));

    let format = response_format(&city_format(DESCRIPTIONS[1].0));
    let typed = json!({ "max_tokens": 16, "reasoning_effort": "none", "response_format": format });
    let typed = ask(typed, &[user("I flew from Oslo to Madrid.")]);
    assert_eq!((reasoning(&typed), city_of(&typed)), (String::new(), json!("Madrid")));

    let weather = json!({ "name": "get_weather", "description": "Gives a city's weather.", "parameters": city_format("A city") });
    let with_tool = json!({ "max_tokens": 40, "reasoning_effort": "none", "tools": [{ "type": "function", "function": weather }] });
    let mut turns = vec![user("What is the weather in Oslo?")];
    let calling = ask(with_tool.clone(), &turns);
    let call = calling["tool_calls"][0].clone();
    assert!(
        call["function"]["name"] == "get_weather"
            && call["function"]["arguments"].as_str().unwrap().contains("Oslo")
    );

    turns.extend([
        calling,
        json!({ "role": "tool", "tool_call_id": call["id"], "content": "3 degrees Celsius, snow" }),
    ]);
    let last = ask(with_tool, &turns);
    assert!(last["tool_calls"].is_null() && last["content"].as_str().unwrap().contains("snow"));
}

/// Each trip is asked with both descriptions, so an answer that ignores them is right in at most half.
#[test]
#[ignore = "large: `cargo xtask test models`"]
fn a_schema_in_the_prompt_gives_more_right_answers() {
    let cluster = serve(&installed("POMONA_TEST_TOOL_MODEL"), "granite");
    let right_answers = |fields: fn(Value) -> Value| {
        let questions =
            CITIES.windows(2).flat_map(|trip| DESCRIPTIONS.map(|description| (trip, description)));
        let is_right = |(trip, (description, index)): &(&[&str], (&str, usize))| {
            let mut body = fields(city_format(description));
            body["messages"] =
                json!([{ "role": "user", "content": format!("I flew from {} to {}.", trip[0], trip[1]) }]);
            body["max_tokens"] = 16.into();
            city_of(&chat(&cluster, "granite", body)) == trip[*index]
        };
        questions.filter(is_right).count()
    };

    let shown = right_answers(|schema| json!({ "response_format": response_format(&schema) }));
    let unseen = right_answers(|schema| json!({ "guided_json": schema }));
    println!("of 20 answers, {shown} are right with the schema in the prompt, and {unseen} without it");
    assert!(shown > unseen);
}
