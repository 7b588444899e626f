//! Adapts a conversation to a chat template, which often refuses or drops what clients may send.
//!
//! A template's [`Rules`] are found once, by rendering short conversations. A message is then rewritten by those rules
//! and its neighbours, not by what the template says to the whole conversation. So the next turn's prompt begins as this
//! one does, and an ordinary prompt is rendered once. What a template takes reaches it unchanged.

mod as_text;
mod effort;
mod images;
mod parts;
mod rules;
mod schemas;
mod tool_probe;
mod turns;

use pomona_common::protocol::control::TextBundle;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::call_format::CallFormat;
use crate::conversation::Message;
use crate::image_tags;
use crate::jinja::{Jinja, TemplateError};
use images::ImageRules;
use parts::Turn;
use rules::Rules;

/// Instructions for any conversation; a loop without end stops in well under a second.
const BASE_FUEL: u64 = 20_000_000;
/// Some templates scan all messages for each message.
const FUEL_PER_MESSAGE_PAIR: u64 = 10;
/// Bounds a render at ten times the base.
const MAX_FUEL: u64 = 200_000_000;
/// Instructions for a few short messages.
const PROBE_FUEL: u64 = 200_000;

/// A template behind the step that adapts conversations to it.
#[derive(Debug)]
pub(crate) struct Adapter {
    jinja: Jinja,
    rules: Rules,
    images: ImageRules,
    /// Whether the template shows text only from lists of parts, as some of SmolVLM's do.
    needs_parts: bool,
    /// Whether the template writes tool definitions itself.
    knows_tools: bool,
    calls: CallFormat,
    /// Whether it reads the calls of a message. Otherwise it expects them in the message's text.
    reads_calls: bool,
    /// Whether the template shows the results of tools. Otherwise they become a user's messages.
    reads_results: bool,
    /// Whether the template has a variable for the effort of reasoning.
    reads_effort: bool,
    /// Whether absent tools may be `none`, as in transformers. Otherwise they are undefined.
    takes_none: bool,
    bos_token: String,
    eos_token: String,
}

/// The part of a template's context that comes from the request.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    pub(crate) messages: &'a [Message],
    pub(crate) tools: &'a [Value],
    pub(crate) variables: &'a Map<String, Value>,
    pub(crate) add_generation_prompt: bool,
}

#[derive(Serialize)]
struct Context<'a> {
    #[serde(flatten)]
    variables: &'a Map<String, Value>,
    messages: &'a [Turn<'a>],
    #[serde(skip_serializing_if = "Option::is_none")]
    tools: Option<Option<&'a [Value]>>,
    add_generation_prompt: bool,
    bos_token: &'a str,
    eos_token: &'a str,
}

impl Adapter {
    pub(crate) fn new(
        bundle: &TextBundle,
        knows_tools: bool,
        calls: CallFormat,
    ) -> Result<Self, TemplateError> {
        let mut adapter = Self {
            jinja: Jinja::new(&bundle.chat_template)?,
            rules: Rules::default(),
            images: ImageRules::default(),
            needs_parts: false,
            knows_tools,
            calls,
            reads_calls: bundle.chat_template.contains("tool_calls"),
            reads_results: true,
            reads_effort: effort::is_in(&bundle.chat_template),
            takes_none: true,
            bos_token: bundle.bos_token.clone(),
            eos_token: bundle.eos_token.clone(),
        };
        adapter.takes_none = adapter.takes(&[], &Map::new(), PROBE_FUEL);
        if !adapter.shows_question() {
            adapter.needs_parts = true;
            adapter.needs_parts = adapter.shows_question();
        }
        if knows_tools {
            // Some show only the calls and results after the last question.
            let loses = |position| ["ucr", "ucrau"].into_iter().any(|turns| adapter.loses(turns, position));
            (adapter.reads_calls, adapter.reads_results) = (adapter.reads_calls && !loses(1), !loses(2));
        }
        adapter.rules = Rules::find(knows_tools, |messages, tools| adapter.probe(messages, tools));
        adapter.images = ImageRules::find(&adapter.rules, |messages, tools| adapter.probe(messages, tools));
        Ok(adapter)
    }

    /// Renders a few short messages, with all their images as parts.
    fn probe(&self, messages: &[Message], tools: &[Value]) -> Option<String> {
        let input = Input { messages, tools, variables: &Map::new(), add_generation_prompt: true };
        self.render_turns(input, |_| true, PROBE_FUEL).ok()
    }

    fn shows_question(&self) -> bool {
        let prompt = self.probe(&rules::conversation("u"), &[]);
        prompt.is_some_and(|prompt| prompt.contains(&rules::marker(0)))
    }

    /// Whether a conversation renders, but without its message at this position.
    fn loses(&self, turns: &str, position: usize) -> bool {
        let prompt = self.probe(&rules::conversation(turns), &[rules::tool()]);
        prompt.is_some_and(|prompt| !prompt.contains(&rules::marker(position)))
    }

    /// The text that follows a final answer, and the text between an earlier answer and the next question.
    pub(crate) fn texts_after_answers(&self) -> Vec<String> {
        let after = |turns: &str| {
            let (messages, answer) = (&rules::conversation(turns), turns.find('a')?);
            let input = Input { messages, tools: &[], variables: &Map::new(), add_generation_prompt: false };
            let text = self.render_as_is(input, PROBE_FUEL).ok()?;
            let (_, rest) = text.rsplit_once(&rules::marker(answer))?;
            rest.split(&rules::marker(answer + 1)).next().map(str::to_owned)
        };
        // Some templates require a system message.
        ["ua", "uau"]
            .into_iter()
            .filter_map(|turns| after(turns).or_else(|| after(&format!("s{turns}"))))
            .collect()
    }

    /// Whether `enable_thinking` changes a prompt before its last message has ended.
    pub(crate) fn thinking_changes_history(&self) -> bool {
        let (messages, tools) = (rules::conversation("suau"), [rules::tool()]);
        let render = |is_on: bool| {
            let input = Input {
                messages: &messages,
                tools: &tools,
                variables: &Map::from_iter([("enable_thinking".to_owned(), Value::from(is_on))]),
                add_generation_prompt: false,
            };
            self.render_as_is(input, PROBE_FUEL).unwrap_or_default()
        };
        render(true) != render(false)
    }

    pub(crate) fn has_high_default_effort(&self, variables: &Map<String, Value>) -> bool {
        let messages = &[Message::new("user", "Hi")];
        let render = |variables: &Map<String, Value>| {
            self.render(Input { messages, tools: &[], variables, add_generation_prompt: true }).ok()
        };
        self.reads_effort && effort::is_default_above_medium(variables, render)
    }

    /// Adapts and renders. An error is the template's first one.
    pub(crate) fn render(&self, input: Input<'_>) -> Result<String, TemplateError> {
        let takes = |variables: &Map<String, Value>| self.takes(&[], variables, PROBE_FUEL);
        let has_channels = self.calls == CallFormat::Channels;
        let variables = match self.calls {
            CallFormat::Recipients => effort::as_strength(input.variables),
            _ => effort::nearest(input.variables, has_channels, takes),
        };
        let (mut messages, tools) = if self.knows_tools {
            (input.messages.to_vec(), input.tools)
        } else {
            (as_text::with_definitions(input.messages, input.tools), &[][..])
        };
        if has_channels {
            messages.iter_mut().for_each(turns::for_channels);
        }
        if !self.reads_calls {
            messages.iter_mut().for_each(|turn| as_text::inline_calls(turn, self.calls));
        }
        if !self.reads_results {
            messages = as_text::with_results(messages);
        }
        let messages = turns::adapt(self.images.move_to_user_turns(messages), &self.rules);
        let render = |messages: &[Message], tools: &[Value]| {
            let input = Input { messages, tools, variables: &variables, ..input };
            self.render_as_is(input, fuel(messages.len()))
        };
        let error = match render(&messages, tools) {
            Err(error @ (TemplateError::Refused(_) | TemplateError::Broken(_))) => error,
            result => return result,
        };
        let simpler = schemas::simpler(tools, |tools| self.takes(tools, &variables, BASE_FUEL));
        if let Some(text) = simpler.as_ref().and_then(|tools| render(&messages, tools).ok()) {
            return Ok(text);
        }
        // A rule that no probe found: an answer matters more than the cached prefix.
        let plain = turns::adapt(as_text::history(&messages), &Rules::STRICTEST);
        render(&plain, simpler.as_deref().unwrap_or(tools)).map_err(|_| error)
    }

    /// Whether one question renders with these tools and variables.
    fn takes(&self, tools: &[Value], variables: &Map<String, Value>, fuel: u64) -> bool {
        let input =
            Input { messages: &[Message::new("user", "Hi")], tools, variables, add_generation_prompt: true };
        self.render_as_is(input, fuel).is_ok()
    }

    fn render_as_is(&self, input: Input<'_>, fuel: u64) -> Result<String, TemplateError> {
        match self.render_image_parts(input, fuel) {
            Some(text) => Ok(text),
            // Tags in the text pass through any template, and show exactly which images it drops.
            None => self.render_turns(input, |_| false, fuel),
        }
    }

    /// `None` if no image is a part, or the template does not write one mark for each.
    fn render_image_parts(&self, input: Input<'_>, fuel: u64) -> Option<String> {
        let mark = self.images.mark?;
        let takes_parts = |turn: &Message| self.images.takes_parts(turn);
        let turns = input.messages.iter().filter(|turn| takes_parts(turn));
        let indexes: Vec<usize> = turns.flat_map(|turn| image_tags::indexes(&turn.content)).collect();
        if indexes.is_empty() {
            return None;
        }
        let prompt = self.render_turns(input, takes_parts, fuel).ok()?;
        parts::with_tags(&prompt, mark, &indexes)
    }

    /// `takes_parts` selects the messages whose images become parts.
    fn render_turns(
        &self,
        input: Input<'_>,
        takes_parts: impl Fn(&Message) -> bool,
        fuel: u64,
    ) -> Result<String, TemplateError> {
        let turns = input.messages.iter().map(|message| {
            if takes_parts(message) {
                Turn::of_images(message, self.needs_parts)
            } else {
                Turn::of_text(message, self.needs_parts)
            }
        });
        let turns: Vec<Turn<'_>> = turns.collect();
        let context = Context {
            variables: input.variables,
            messages: &turns,
            tools: match input.tools {
                [] => self.takes_none.then_some(None),
                tools => Some(Some(tools)),
            },
            add_generation_prompt: input.add_generation_prompt,
            bos_token: &self.bos_token,
            eos_token: &self.eos_token,
        };
        self.jinja.render(&context, fuel)
    }
}

fn fuel(messages: usize) -> u64 {
    let pairs = (messages as u64).saturating_pow(2);
    pairs.saturating_mul(FUEL_PER_MESSAGE_PAIR).min(MAX_FUEL - BASE_FUEL) + BASE_FUEL
}

#[cfg(test)]
mod tests;
