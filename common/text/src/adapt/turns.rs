//! Rewrites the turns of a conversation to meet a template's rules.

use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, take};

use super::as_text;
use super::rules::Rules;
use crate::channels::CHANNEL;
use crate::conversation::{Message, TOKEN_SEPARATOR};

/// Texts of the turns that a template needs and the conversation lacks.
const NO_ANSWER: &str = "[No answer]";
const NO_MESSAGE: &str = "[No message]";

pub(super) fn adapt(mut messages: Vec<Message>, rules: &Rules) -> Vec<Message> {
    messages = place_system(messages, rules);
    if rules.no_stray_results {
        stray_results_as_text(&mut messages);
    }
    if rules.single_calls {
        messages = one_call_each(messages);
    }
    let first = messages.iter().take_while(|turn| turn.role == "system").count();
    let is_user = |turn: &Message| turn.role == "user";
    if (rules.user_first && messages.get(first).is_some_and(|turn| !is_user(turn)))
        || (rules.needs_user && !messages.iter().any(is_user))
    {
        messages.insert(first, Message::new("user", NO_MESSAGE));
    }
    if rules.alternating {
        messages = alternate(messages);
    }
    for turn in &mut messages {
        // transformers offers reasoning under both names.
        turn.thinking.clone_from(&turn.reasoning_content);
        if rules.no_empty_turns && turn.content.trim().is_empty() && turn.tool_calls.is_empty() {
            match turn.role.as_str() {
                "assistant" => NO_ANSWER.clone_into(&mut turn.content),
                "user" => NO_MESSAGE.clone_into(&mut turn.content),
                _ => {}
            }
        }
    }
    messages
}

/// gpt-oss's template takes either text or reasoning beside a call, and no channel marks in them.
pub(super) fn for_channels(turn: &mut Message) {
    if !turn.tool_calls.is_empty() && !turn.reasoning_content.is_empty() {
        append(&mut turn.reasoning_content, &take(&mut turn.content));
    }
    for text in [&mut turn.content, &mut turn.reasoning_content] {
        if text.contains(CHANNEL) {
            *text = text.replace(CHANNEL, &format!("<{TOKEN_SEPARATOR}{}", &CHANNEL[1..]));
        }
    }
}

/// A late system message stays where it is, as a user's, so that the prompt before it does not change.
fn place_system(mut messages: Vec<Message>, rules: &Rules) -> Vec<Message> {
    let mut leading = messages.iter().take_while(|turn| turn.role == "system").count();
    if rules.no_late_system {
        let late = messages[leading..].iter_mut();
        late.filter(|turn| turn.role == "system").for_each(|turn| "user".clone_into(&mut turn.role));
    }
    let is_tool_loop = messages.last().is_some_and(|turn| turn.role != "user");
    let is_folded = leading > 0 && (rules.no_system || (rules.no_system_in_tool_loops && is_tool_loop));
    if is_folded && messages.get(leading).is_some_and(|turn| turn.role == "user") {
        leading += 1;
    }
    if is_folded || (rules.one_system && leading > 1) {
        let mut joined = Message::new(if is_folded { "user" } else { "system" }, "");
        for turn in messages.drain(..leading) {
            append(&mut joined.content, &turn.content);
        }
        messages.insert(0, joined);
    }
    messages
}

fn stray_results_as_text(messages: &mut [Message]) {
    let mut follows_call = false;
    for turn in messages {
        if turn.role != "tool" {
            follows_call = !turn.tool_calls.is_empty();
        } else if !follows_call {
            *turn = as_text::message(turn);
        }
    }
}

/// Gives each call a message of its own, followed by its result.
fn one_call_each(messages: Vec<Message>) -> Vec<Message> {
    let mut turns = Vec::with_capacity(messages.len());
    let mut messages = messages.into_iter().peekable();
    while let Some(mut turn) = messages.next() {
        if turn.tool_calls.len() < 2 {
            turns.push(turn);
            continue;
        }
        let mut results: BTreeMap<Option<String>, VecDeque<Message>> = BTreeMap::new();
        while let Some(result) = messages.next_if(|next| next.role == "tool") {
            let id = result.tool_call_id.clone();
            results.entry(id).or_default().push_back(result);
        }
        for call in take(&mut turn.tool_calls) {
            let mut next_result = |id| results.get_mut(&id)?.pop_front();
            let result = next_result(Some(call.id.clone())).or_else(|| next_result(None));
            turn.tool_calls = vec![call];
            turns.push(replace(&mut turn, Message::new("assistant", "")));
            turns.extend(result);
        }
        turns.extend(results.into_values().flatten());
    }
    turns
}

/// Joins neighbours of one role. Where calls lie between two turns of a role, a turn of the other is inserted.
fn alternate(messages: Vec<Message>) -> Vec<Message> {
    let is_counted =
        |turn: &Message| matches!(turn.role.as_str(), "user" | "assistant") && turn.tool_calls.is_empty();
    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    for turn in messages {
        match joined.last_mut() {
            Some(last) if is_counted(last) && last.role == turn.role => {
                append(&mut last.content, &turn.content);
                append(&mut last.reasoning_content, &turn.reasoning_content);
                last.tool_calls = turn.tool_calls;
            }
            _ => joined.push(turn),
        }
    }
    let mut turns = Vec::with_capacity(joined.len());
    let mut was_user = None;
    for turn in joined {
        if is_counted(&turn) {
            let is_user = turn.role == "user";
            match (was_user.replace(is_user), is_user) {
                (Some(true), true) => turns.push(Message::new("assistant", NO_ANSWER)),
                (Some(false), false) => turns.push(Message::new("user", NO_MESSAGE)),
                _ => {}
            }
        }
        turns.push(turn);
    }
    turns
}

fn append(text: &mut String, more: &str) {
    if !text.is_empty() && !more.is_empty() {
        text.push_str("\n\n");
    }
    text.push_str(more);
}
