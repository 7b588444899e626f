//! The `context` of `/api/generate`: a conversation as a list of numbers, which the client sends back.
//!
//! As in Ollama, it is the token ids of prompt and answer. An adopted server's tokenizer is unknown here, so its
//! conversations are messages as JSON, packed into numbers beyond any vocabulary. Neither form holds images.

use pomona_common::{Failure, limits};
use pomona_text::{Message, ModelText};
use serde_json::{Map, Value};

use crate::pipeline::answers::{Answers, Ending};
use crate::request::completion::{CompletionRequest, Prompt};
use crate::request::fields::{list, out_of_range, too_many, unsupported};

/// A packed number is this bit and three bytes.
const PACKED: u32 = 1 << 24;

/// Puts the conversation of a request's `context` before its prompt.
pub(super) fn apply(request: &mut CompletionRequest, fields: &Map<String, Value>) -> Result<(), Failure> {
    let mut numbers = Vec::new();
    for item in list(fields, "context", usize::MAX)? {
        // Some clients hold every number as a float.
        let number = item.as_f64().filter(|number| number.fract() == 0.0);
        let number = number.and_then(|number| u32::try_from(number as i64).ok());
        numbers.push(number.ok_or_else(invalid)?);
    }
    if numbers.iter().all(|number| *number < PACKED) {
        request.context = numbers;
        return Ok(());
    }
    let mut messages = unpack(&numbers).ok_or_else(invalid)?;
    let [Prompt::Chat(turn)] = request.prompts.as_mut_slice() else {
        let text = "an adopted server's `context` cannot be combined with `suffix` or `template`";
        return Err(unsupported("context", text));
    };
    // Many servers take a system prompt only at the front.
    if turn.first().is_some_and(is_system) {
        messages.retain(|message| !is_system(message));
        messages.insert(0, turn.remove(0));
    }
    messages.append(turn);
    if messages.len() > limits::MESSAGES {
        return Err(too_many("context", messages.len(), limits::MESSAGES));
    }
    *turn = messages;
    Ok(())
}

/// The context after an answer with this text; `None` if the request has none.
pub(super) fn after(answers: &Answers, answer: &str, ending: &Ending) -> Option<Vec<u32>> {
    let running = &answers.running;
    if !running.request.returns_context {
        return None;
    }
    let Some(text) = &running.text else {
        let [Prompt::Chat(messages)] = running.request.prompts.as_slice() else {
            return None;
        };
        return pack(messages, answer);
    };
    let ids = answer_ids(text, answers.token_ids(0), answer, ending)?;
    let prompt = running.prompt(0);
    let prompt = prompt.ids_with_notes.as_ref().unwrap_or(&prompt.ids);
    Some([&prompt[..], &ids[..]].concat())
}

/// An answer's tokens with its reasoning, but without what ended it: the next turn's template closes it.
fn answer_ids(text: &ModelText, generated: &[u32], answer: &str, ending: &Ending) -> Option<Vec<u32>> {
    // A cloud answers with text.
    if generated.is_empty() {
        return text.encode(answer).ok();
    }
    if let Ending::StopString(stop) = ending {
        let whole = text.text_of(generated);
        if let Some((before, _)) = whole.rsplit_once(stop.as_str()) {
            return text.encode(before).ok();
        }
    }
    let mut ids = generated.to_vec();
    if ids.last().is_some_and(|last| text.stop_tokens().contains(last)) {
        ids.pop();
    }
    Some(ids)
}

fn pack(messages: &[Message], answer: &str) -> Option<Vec<u32>> {
    let mut turns: Vec<_> =
        messages.iter().map(|message| (message.role.as_str(), message.content.as_str())).collect();
    turns.push(("assistant", answer));
    let mut numbers = Vec::new();
    for part in serde_json::to_vec(&turns).ok()?.chunks(3) {
        let mut bytes = [0, b' ', b' ', b' '];
        bytes[1..=part.len()].copy_from_slice(part);
        numbers.push(PACKED | u32::from_be_bytes(bytes));
    }
    Some(numbers)
}

fn unpack(numbers: &[u32]) -> Option<Vec<Message>> {
    let mut json = Vec::new();
    for number in numbers {
        let [0, bytes @ ..] = (number ^ PACKED).to_be_bytes() else {
            return None;
        };
        json.extend(bytes);
    }
    let turns: Vec<(String, String)> = serde_json::from_slice(&json).ok()?;
    let mut messages = Vec::new();
    for (role, content) in turns {
        if !matches!(role.as_str(), "system" | "user" | "assistant") {
            return None;
        }
        messages.push(Message::new(&role, content));
    }
    Some(messages)
}

fn is_system(message: &Message) -> bool {
    message.role == "system"
}

fn invalid() -> Failure {
    out_of_range("context", "the list that /api/generate returned for this model, or left out")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn continued(context: &[u32], turn: Vec<Message>) -> Result<Vec<Prompt>, Failure> {
        let mut request = CompletionRequest::new("m".to_owned(), vec![Prompt::Chat(turn)]);
        let fields = Map::from_iter([("context".to_owned(), json!(context))]);
        apply(&mut request, &fields)?;
        Ok(request.prompts)
    }

    #[test]
    fn a_packed_conversation_continues_under_the_latest_system_prompt() {
        let system = |text| Message::new("system", text);
        let first = Message::new("user", "Remember \"plum\".");
        let next = Message::new("user", "Which?");
        // Every length of the last number.
        for answer in ["Ja 🍏", "Ja 🍏.", "Ja 🍏.."] {
            let context = pack(&[system("Old"), first.clone()], answer).unwrap();
            for (turn, expected) in [(vec![next.clone()], "Old"), (vec![system("New"), next.clone()], "New")]
            {
                let whole =
                    vec![system(expected), first.clone(), Message::new("assistant", answer), next.clone()];
                assert_eq!(continued(&context, turn), Ok(vec![Prompt::Chat(whole)]));
            }
            assert_eq!(continued(&context[1..], vec![next.clone()]), Err(invalid()));
        }
    }
}
