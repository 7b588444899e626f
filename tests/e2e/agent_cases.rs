//! Untidy answers of models and untidy requests of clients, of the kinds that users of other servers have reported. Each case
//! of `agent_cases/cases.json` runs in every protocol that can express it, streamed and not.

mod answer;
mod cut_answers;
mod request;

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::families;
use answer::{Answer, ask};
use request::{Protocol, Request, list};

const QUESTION: &str = "Look after the orchard.";
const FOLLOW_UP: &str = "And tomorrow?";

#[derive(Deserialize)]
struct Case {
    name: String,
    #[serde(flatten)]
    request: Request,
    /// All, if absent.
    protocols: Option<Vec<Protocol>>,
    /// The model's answer.
    say: Option<String>,
    right: Right,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Right {
    text: Option<String>,
    text_ends: Option<String>,
    reasoning: Option<String>,
    /// Pairs of name and arguments.
    calls: Option<Value>,
    finish: Option<String>,
    /// A text of the request that has to reach the model, which then repeats it.
    prompt_has: Option<String>,
    /// The least number of pieces in which arguments are streamed.
    argument_deltas: usize,
    /// An argument that the model did not finish, so that no call may pass it off as whole.
    cut_argument: Option<String>,
    /// Whether Responses has to announce each part before its deltas.
    parts_before_deltas: bool,
    /// Whether references to the answer's items have to give the same prompt as the items.
    by_reference: bool,
}

impl Case {
    fn question(&self) -> String {
        format!("{QUESTION} ({})", self.name)
    }

    fn turn(&self) -> Value {
        let (after, say) = match &self.right.prompt_has {
            Some(text) => (text.clone(), text.clone()),
            None => (self.question(), self.say.clone().expect("an answer")),
        };
        let say = say.replace("@LONG_REASONING@", &"Hm. ".repeat(400));
        json!({ "after": after, "say": say, "obeys_grammar": true })
    }

    fn run(&self, port: u16, protocol: Protocol, is_streamed: bool) -> Result<(), String> {
        let body = self.request.body(protocol, &self.question(), is_streamed);
        let answer = ask(port, protocol, &body)?;
        self.right.check(&answer)?;
        if is_streamed && answer.argument_deltas < self.right.argument_deltas {
            return Err(format!("arguments in {} deltas", answer.argument_deltas));
        }
        if self.right.parts_before_deltas && protocol == Protocol::Responses {
            check_parts(&answer.events)?;
        }
        if self.right.by_reference {
            check_references(port, &body, &answer)?;
        }
        Ok(())
    }
}

impl Right {
    fn check(&self, answer: &Answer) -> Result<(), String> {
        let calls: Value = answer.calls.iter().map(|call| json!([call.name, call.parsed()])).collect();
        let (text, reasoning) = (answer.text.trim(), answer.reasoning.trim());
        let is = |right: &Option<String>, got: &str| right.as_ref().is_none_or(|right| right == got);
        let has = |name: &String| answer.calls.iter().any(|call| call.parsed().get(name).is_some());
        let is_right = is(&self.text, text)
            && is(&self.prompt_has, text)
            && is(&self.reasoning, reasoning)
            && is(&self.finish, &answer.finish)
            && self.text_ends.as_ref().is_none_or(|end| text.ends_with(end))
            && self.calls.as_ref().is_none_or(|right| *right == calls)
            && !self.cut_argument.as_ref().is_some_and(has);
        if is_right {
            Ok(())
        } else {
            Err(format!("{}, calls {calls}, text {text:?}, reasoning {reasoning:.80?}", answer.finish))
        }
    }
}

fn check_parts(events: &[Value]) -> Result<(), String> {
    let mut parts = BTreeMap::new();
    for event in events {
        let count = parts.entry(event["output_index"].as_u64()).or_insert(0);
        match event["type"].as_str().unwrap_or_default() {
            "response.output_item.added" => *count = list(&event["item"]["content"]).len() as u64,
            "response.content_part.added" => *count += 1,
            kind if kind.ends_with("text.delta") && event["content_index"].as_u64() >= Some(*count) => {
                return Err(format!("{kind} for a part that was never added"));
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_references(port: u16, body: &Value, answer: &Answer) -> Result<(), String> {
    let prompt_tokens = |mut turns: Vec<Value>| {
        turns.push(json!({ "role": "user", "content": FOLLOW_UP }));
        let mut body = Protocol::Responses.extended(body, turns);
        body["stream"] = false.into();
        ask(port, Protocol::Responses, &body)
            .map(|answer| answer.events[0]["usage"]["input_tokens"].as_u64().unwrap())
    };
    let references = answer.turns.iter().map(|item| json!({ "type": "item_reference", "id": item["id"] }));
    let (referred, whole) = (prompt_tokens(references.collect())?, prompt_tokens(answer.turns.clone())?);
    if referred == whole {
        Ok(())
    } else {
        Err(format!("a prompt of {referred} tokens by reference, of {whole} with the items"))
    }
}

#[test]
fn irregular_outputs_and_requests_are_handled() {
    let cases: Vec<Case> = serde_json::from_str(include_str!("agent_cases/cases.json")).unwrap();
    let names: BTreeSet<&str> = cases.iter().map(|case| case.request.family.as_str()).collect();
    let mut failures = Vec::new();
    let mut failed = BTreeSet::new();
    let machine = families::start(&Vec::from_iter(names), &cases.iter().map(Case::turn).collect::<Vec<_>>());
    for case in &cases {
        for protocol in case.protocols.as_deref().unwrap_or(&Protocol::ALL) {
            for (is_streamed, mode) in [(false, "whole"), (true, "streamed")] {
                if let Err(why) = case.run(machine.node, *protocol, is_streamed) {
                    failures.push(format!("{} ({protocol:?}, {mode}): {why:.400}", case.name));
                    failed.insert(&case.name);
                }
            }
        }
    }
    assert!(failed.is_empty(), "{} of {} cases fail:\n{}", failed.len(), cases.len(), failures.join("\n"));
}

/// Clients that count only events towards their idle limit ignore comments.
#[test]
fn heartbeats_of_messages_and_responses_are_events() {
    let mut machine = families::with_models(&["qwen3"]);
    // Two heartbeats are due before the first token.
    let delay = 2 * pomona_common::limits::SSE_KEEP_ALIVE.as_millis() + 1000;
    families::serve(&mut machine, &format!("echo:{delay}"), &["qwen3"]);
    let request = Request { family: "qwen3".into(), max_tokens: Some(1), ..Request::default() };
    let check = |protocol: Protocol, kind: &str, at_start: usize| {
        let answer = ask(machine.node, protocol, &request.body(protocol, QUESTION, true)).unwrap();
        let events = answer.events.iter().filter(|event| event["type"] == kind).count();
        assert!(
            events >= at_start + answer.comments.max(1),
            "{protocol:?}: {events} of {kind}, {} comments",
            answer.comments
        );
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check(Protocol::Messages, "ping", 0));
        check(Protocol::Responses, "response.in_progress", 1);
    });
}
