//! Any answer, cut anywhere, is accepted back as history. `POMONA_TEST_SEED` chooses other answers and cuts.

use pomona_tests::Random;
use serde_json::{Value, json};

use super::answer::ask;
use super::request::{Protocol, Request};
use super::{FOLLOW_UP, QUESTION};
use crate::families;

const FAMILIES: [&str; 6] = ["qwen3", "qwen3.5", "gemma4", "gpt-oss", "ministral3", "llama3"];
/// For each family. Each answer is cut anew for each protocol, streamed and not.
const ANSWERS: usize = 12;
const RESULT: &str = "The file is written.";
/// Letters of several bytes, escapes and marks, so that cuts fall within them.
const WORDS: [&str; 16] = [
    "pear",
    "plum ",
    " ",
    "\n",
    "\t",
    "\"",
    "'",
    "\\",
    "é",
    "🍐",
    "{",
    "}",
    "[1,",
    "<",
    "</parameter>",
    "</tool_call>",
];

fn words(random: &mut Random) -> String {
    (0..random.between(0, 6)).map(|_| WORDS[random.between(0, WORDS.len() as u64) as usize]).collect()
}

fn call(family: &str, random: &mut Random) -> String {
    let name = if random.one_in(5) { "unknown" } else { "write" };
    let (content, row) = (words(random), random.between(0, 1000));
    let arguments = json!({ "content": content, "rows": [row] });
    match family {
        "qwen3" => format!("<tool_call>\n{}\n</tool_call>", json!({ "name": name, "arguments": arguments })),
        "qwen3.5" => format!(
            "<tool_call>\n<function={name}>\n<parameter=content>\n{content}\n</parameter>\n\
             <parameter=rows>\n[{row}]\n</parameter>\n</function>\n</tool_call>"
        ),
        "gemma4" => {
            format!("<|tool_call>call:{name}{{content:<|\"|>{content}<|\"|>,rows:[{row}]}}<tool_call|>")
        }
        "gpt-oss" => {
            format!("<|channel|>commentary to=functions.{name} <|constrain|>json<|message|>{arguments}")
        }
        "ministral3" => format!("[TOOL_CALLS]{name}[ARGS]{arguments}"),
        _ => json!({ "name": name, "parameters": arguments }).to_string(),
    }
}

/// Reasoning, text and up to two calls; each may be empty.
fn generate(family: &str, random: &mut Random) -> String {
    let (thought, text) = (words(random), words(random));
    let calls: Vec<String> = (0..random.between(0, 3)).map(|_| call(family, random)).collect();
    let next = "<|end|><|start|>assistant";
    let start = match family {
        "qwen3" => format!("<think>{thought}</think>{text}"),
        "qwen3.5" => format!("{thought}</think>{text}"),
        "ministral3" => format!("[THINK]{thought}[/THINK]{text}"),
        "gpt-oss" => {
            let messages = if calls.is_empty() {
                format!("<|channel|>final<|message|>{text}")
            } else {
                calls.join(next)
            };
            return format!("<|channel|>analysis<|message|>{thought}{next}{messages}");
        }
        "llama3" if !calls.is_empty() => String::new(),
        _ => text,
    };
    start + &calls.concat()
}

/// Asks, and sends the answer back with results of its calls, a message of the user, or both.
fn round_trip(port: u16, protocol: Protocol, body: &Value, interrupts: bool) -> Result<(), String> {
    let answer = ask(port, protocol, body)?;
    let mut turns = answer.turns.clone();
    for call in &answer.calls {
        turns.extend(protocol.turns(&json!({ "role": "tool", "tool_call_id": call.id, "content": RESULT })));
    }
    if interrupts || answer.calls.is_empty() {
        turns.push(json!({ "role": "user", "content": FOLLOW_UP }));
    }
    let sent_back = ask(port, protocol, &protocol.extended(body, turns));
    sent_back.map(drop).map_err(|why| format!("{why} for {}", json!(answer.turns)))
}

#[test]
fn truncated_output_is_accepted_as_history() {
    let seed = std::env::var("POMONA_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = Random::new(seed);
    let mut answers = Vec::new();
    for family in FAMILIES {
        for number in 0..ANSWERS {
            answers.push((family, format!("{QUESTION} ({family} {number})"), generate(family, &mut random)));
        }
    }
    let script = answers.iter().map(|(_, question, say)| json!({ "after": question, "say": say }));
    let later = [RESULT, FOLLOW_UP].map(|text| json!({ "after": text, "say": "Done." }));
    let machine = families::start(&FAMILIES, &script.chain(later).collect::<Vec<_>>());
    let properties = json!({ "content": { "type": "string" }, "rows": { "type": "array", "items": { "type": "integer" } } });
    let tool = json!({ "name": "write", "description": "Writes.", "parameters": { "type": "object", "properties": properties } });
    let mut failures = Vec::new();
    for (family, question, say) in &answers {
        for protocol in Protocol::ALL {
            for is_streamed in [false, true] {
                // Some answers stay whole.
                let cut = random.between(1, say.len() as u64 * 9 / 8 + 2) as u32;
                let request = Request {
                    family: (*family).to_owned(),
                    tools: vec![tool.clone()],
                    max_tokens: Some(cut),
                    ..Request::default()
                };
                let body = request.body(protocol, question, is_streamed);
                if let Err(why) = round_trip(machine.node, protocol, &body, random.one_in(2)) {
                    failures.push(format!("{family} ({protocol:?}, streamed: {is_streamed}), {say:?} cut after {cut} tokens: {why}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "seed {seed}, {} failures:\n{}", failures.len(), failures.join("\n"));
}
