//! A model's chat template: the prompt of a conversation, and how its answer begins.

use std::borrow::Cow;

use pomona_common::ChatDefaults;
use pomona_common::protocol::control::TextBundle;
use pomona_grammar::{after_reasoning, after_text, either};

use crate::adapt::{Adapter, Input};
use crate::call_format::{self, CallFormat};
use crate::calls::tags::KEY_VALUE;
use crate::calls::{CLOSE, OPEN};
use crate::channels::{CHANNEL, Channels, HARMONY};
use crate::conversation::{AnswerStart, Conversation, Message, Rendered};
use crate::jinja::TemplateError;
use crate::reasoning::Tags;

const THINKING: &str = "enable_thinking";

#[derive(Debug)]
pub(crate) struct Template {
    adapter: Adapter,
    calls: CallFormat,
    marks: Vec<&'static str>,
    /// Whether the vocabulary is gpt-oss's, even if a fine-tune's template names no channel.
    has_channel_token: bool,
    /// Whether the template's own form of calls is unknown, and therefore unused.
    pub(crate) has_unreadable_calls: bool,
    /// Tags around the model's reasoning, if it reasons.
    pub(crate) reasoning: Option<Tags>,
    /// Tags that the model may write although its template names none.
    vocabulary_tags: Option<Tags>,
    /// Whether tags of reasoning and calls are text for the model. Grammars hold no special tokens.
    pub(crate) tags_are_text: bool,
    /// Added tokens with the mark that begins a call.
    opening_tokens: Vec<u32>,
    /// `enable_thinking` stays as the client has it, because it changes the prompt's start (Qwen 3.8, Gemma 4, Ling).
    keeps_thinking: bool,
    /// The model reasons unless its answer begins with empty reasoning, which its template never writes (Flint).
    needs_empty_reasoning: bool,
}

impl Template {
    /// `special`: texts of the model's special tokens.
    pub(crate) fn new(bundle: &TextBundle, special: &[String]) -> Result<Self, TemplateError> {
        let source = ChatDefaults::split(&bundle.chat_template).1;
        if source.is_empty() {
            return Err(TemplateError::Missing);
        }
        let reasoning = Tags::of(source).or(Tags::of_special(special));

        let mut calls = CallFormat::of(source, true, special);
        let mut adapter = Adapter::new(bundle, true, calls)?;
        let shows_tools = adapter.shows_tools();
        let has_unreadable_calls =
            shows_tools && !adapter.has_readable_calls(reasoning, &calls.marks(source, special), special);
        if !shows_tools || has_unreadable_calls {
            calls = CallFormat::of(source, false, special);
            adapter = Adapter::new(bundle, false, calls)?;
        }
        Ok(Self {
            opening_tokens: Vec::new(),
            keeps_thinking: adapter.thinking_changes_history(),
            needs_empty_reasoning: bundle.chat_template.contains(KEY_VALUE[0])
                && !bundle.chat_template.contains(THINKING),
            adapter,
            calls,
            marks: calls.marks(&bundle.chat_template, special),
            has_channel_token: special.iter().any(|token| token == CHANNEL),
            has_unreadable_calls,
            reasoning,
            vocabulary_tags: None,
            tags_are_text: call_format::tags_are_text(reasoning, special),
        })
    }

    /// Finds those of a tokenizer's added tokens that begin a call.
    pub(crate) fn with_added_tokens<'a>(self, added: impl Iterator<Item = (u32, &'a str)>) -> Self {
        let mark = self.calls.opening_mark();
        let openings = added.filter(|(_, text)| mark.is_some_and(|mark| text.contains(mark)));
        let mut opening_tokens: Vec<u32> = openings.map(|(id, _)| id).collect();
        opening_tokens.sort_unstable();
        Self { opening_tokens, ..self }
    }

    pub(crate) fn with_vocabulary_tags(self, vocabulary_tags: Option<Tags>) -> Self {
        Self { vocabulary_tags, ..self }
    }

    /// The tags at which an answer is split.
    pub(crate) fn answer_tags(&self) -> Option<Tags> {
        self.reasoning.or(self.vocabulary_tags)
    }

    fn opens_reasoning(&self, prompt: &str) -> bool {
        self.answer_tags().is_some_and(|tags| prompt.trim_end().ends_with(tags.open))
    }

    /// Special tokens that are a part of calls and reasoning.
    pub(crate) fn marks(&self) -> &[&'static str] {
        &self.marks
    }

    /// Whether a token belongs to reasoning or calls, so that an answer goes on after it.
    pub(crate) fn is_inner_mark(&self, token: &str) -> bool {
        if let Some(channels) = self.channels().or(self.has_channel_token.then_some(&HARMONY))
            && channels.special_tokens.contains(&token)
        {
            return token != channels.answer_end;
        }
        let is_tag = self.answer_tags().is_some_and(|tags| [tags.open, tags.close].contains(&token));
        is_tag || self.marks.contains(&token) || [OPEN, CLOSE].contains(&token)
    }

    pub(crate) fn texts_after_answers(&self) -> Vec<String> {
        self.adapter.texts_after_answers()
    }

    pub(crate) fn has_high_default_effort(
        &self,
        variables: &serde_json::Map<String, serde_json::Value>,
    ) -> bool {
        self.adapter.has_high_default_effort(variables)
    }

    /// Set if answers are messages on channels.
    pub(crate) fn channels(&self) -> Option<&'static Channels> {
        self.calls.channels()
    }

    pub(crate) fn render(&self, conversation: &Conversation<'_>) -> Result<Rendered, TemplateError> {
        let (messages, continued) = conversation.split_continued();
        let mut text = self.render_messages(conversation, messages, true)?;
        let call = conversation.required.map(|tool| self.calls.start(tool));
        let text_header = self.channels().map(|channels| channels.text);
        let is_text = !continued.is_empty() || self.begins_with_text(conversation);
        let opened_text = text_header.filter(|_| call.is_none() && is_text);
        let grammar = self.grammar(conversation, opened_text.is_some());
        let mut is_reasoning = self.opens_reasoning(&text);
        let tags = if is_reasoning { self.answer_tags() } else { self.reasoning };
        let can_reason = self.can_reason(conversation) && continued.is_empty();
        if let Some(tags) = tags.filter(|_| is_reasoning && !can_reason) {
            text.push_str(&format!("\n{}\n\n", tags.close));
            is_reasoning = false;
        } else if let Some(tags) = tags.filter(|_| self.needs_empty_reasoning && !is_reasoning)
            && (!can_reason || is_thinking_off(conversation))
        {
            text.extend([tags.open, tags.close]);
        }

        // A template that opens the reasoning although it is off belongs to a model that cannot stop.
        let has_closed = tags.is_some_and(|tags| text.trim_end().ends_with(tags.close));
        let is_off = !is_reasoning && (has_closed || is_thinking_off(conversation));
        let grammar = match (grammar, tags) {
            (Some(grammar), Some(tags)) if can_reason && !is_off => {
                Some(after_reasoning(&grammar, [tags.open, tags.close], is_reasoning))
            }
            (grammar, _) => grammar,
        };
        let start = AnswerStart {
            is_begun: call.is_some() || !continued.is_empty(),
            is_call: call.is_some(),
            is_typed: conversation.grammar.is_some(),
            opening: call.unwrap_or_else(|| opened_text.unwrap_or_default().to_owned()),
            is_reasoning: is_reasoning || self.opens_reasoning(continued),
        };
        // An answer that is continued is a text, whose opening comes before it.
        if start.is_call {
            text.extend([continued, &start.opening])
        } else {
            text.extend([&start.opening, continued])
        }
        let forbids_calls = conversation.callable_tools().is_empty() && conversation.forbids_a_tool();
        let forbidden_tokens = if forbids_calls { self.opening_tokens.clone() } else { Vec::new() };
        Ok(Rendered { text, start, grammar, forbidden_tokens })
    }

    /// The grammar of what follows the reasoning. `has_text_header`: the prompt has opened the channel for text.
    fn grammar(&self, conversation: &Conversation<'_>, has_text_header: bool) -> Option<String> {
        let (calls, tools) = (self.calls, conversation.callable_tools());
        match (conversation.required, conversation.grammar) {
            (Some(tool), _) => Some(calls.grammar_after_start(tool, tools)),
            // Tools stay possible beside a typed answer.
            (None, Some(grammar)) if !tools.is_empty() && !has_text_header => {
                let call = calls.grammar(tools);
                Some(match self.channels() {
                    Some(channels) => either([&after_text(channels.text, grammar), &call]),
                    None => either([grammar, &call]),
                })
            }
            (None, Some(grammar)) => Some(grammar.to_owned()),
            (None, None) if !self.tags_are_text => None,
            // A forbidden token costs no time, while a grammar makes the GPU wait for the host at each step.
            (None, None) if tools.is_empty() => {
                let needs_grammar = conversation.forbids_a_tool() && self.opening_tokens.is_empty();
                calls.grammar_without_calls(conversation.tools).filter(|_| needs_grammar)
            }
            (None, None) if conversation.forbids_a_tool() || tools.iter().any(is_strict) => {
                calls.grammar_in_text(tools)
            }
            (None, None) => None,
        }
    }

    /// Whether an answer on channels has neither reasoning nor calls. Muse-Glimmer's template cannot turn reasoning off.
    fn begins_with_text(&self, conversation: &Conversation<'_>) -> bool {
        let is_off = self.calls == CallFormat::Recipients && is_thinking_off(conversation);
        let wants_text = conversation.grammar.is_some() || is_off || conversation.forbids_a_tool();
        conversation.callable_tools().is_empty() && wants_text
    }

    /// A grammar has a place for reasoning only where its tags are text.
    fn can_reason(&self, conversation: &Conversation<'_>) -> bool {
        conversation.required.is_none() && (conversation.grammar.is_none() || self.tags_are_text)
    }

    /// Renders `messages` with the tools and variables of a conversation.
    pub(crate) fn render_messages(
        &self,
        conversation: &Conversation<'_>,
        messages: &[Message],
        add_generation_prompt: bool,
    ) -> Result<String, TemplateError> {
        let mut variables = Cow::Borrowed(conversation.variables);
        if !self.can_reason(conversation) && !self.keeps_thinking {
            variables.to_mut().insert(THINKING.to_owned(), false.into());
        }
        self.adapter.render(Input {
            messages,
            tools: conversation.tools,
            variables: &variables,
            add_generation_prompt,
        })
    }
}

fn is_thinking_off(conversation: &Conversation<'_>) -> bool {
    conversation.variables.get(THINKING) == Some(&serde_json::Value::Bool(false))
}

/// Whether the client wants arguments that match the tool's schema.
fn is_strict(tool: &serde_json::Value) -> bool {
    tool["function"]["strict"] == true
}

#[cfg(test)]
mod tests;
