//! A model's chat template: the prompt of a conversation, and how its answer begins.

use std::borrow::Cow;

use pomona_common::protocol::control::TextBundle;
use pomona_grammar::{after_reasoning, after_text, either};

use crate::adapt::{Adapter, Input};
use crate::call_format::{self, CallFormat};
use crate::calls::tags::KEY_VALUE;
use crate::channels::Channels;
use crate::conversation::{AnswerStart, Conversation, Message, Rendered};
use crate::jinja::TemplateError;
use crate::reasoning::Tags;

const THINKING: &str = "enable_thinking";

#[derive(Debug)]
pub(crate) struct Template {
    adapter: Adapter,
    calls: CallFormat,
    marks: Vec<&'static str>,
    /// Tags around the model's reasoning, if it reasons.
    pub(crate) reasoning: Option<Tags>,
    /// Whether tags of reasoning and calls are text for the model. Grammars hold no special tokens.
    pub(crate) tags_are_text: bool,
    /// Reasoning is closed by its tag, because `enable_thinking` would cost the cached prefix (Ling, Laguna).
    keeps_thinking: bool,
    /// The model reasons unless its answer begins with empty reasoning, which its template never writes (Flint).
    needs_empty_reasoning: bool,
}

impl Template {
    /// `special`: texts of the model's special tokens.
    pub(crate) fn new(bundle: &TextBundle, special: &[String]) -> Result<Self, TemplateError> {
        if bundle.chat_template.is_empty() {
            return Err(TemplateError::Missing);
        }
        let knows_tools = bundle.chat_template.contains("tools");
        let calls = CallFormat::of(&bundle.chat_template, knows_tools, special);
        let reasoning = Tags::of(&bundle.chat_template).or(Tags::of_special(special));
        let adapter = Adapter::new(bundle, knows_tools, calls)?;
        Ok(Self {
            keeps_thinking: calls == CallFormat::KeyValue
                && reasoning.is_some_and(|tags| adapter.thinking_changes_history(tags.open)),
            needs_empty_reasoning: bundle.chat_template.contains(KEY_VALUE[0])
                && !bundle.chat_template.contains(THINKING),
            adapter,
            calls,
            marks: calls.marks(&bundle.chat_template, special),
            reasoning,
            tags_are_text: call_format::tags_are_text(reasoning, special),
        })
    }

    /// Special tokens that are a part of calls and reasoning.
    pub(crate) fn marks(&self) -> &[&'static str] {
        &self.marks
    }

    /// Set if answers are messages on channels.
    pub(crate) fn channels(&self) -> Option<&'static Channels> {
        self.calls.channels()
    }

    pub(crate) fn render(&self, conversation: &Conversation<'_>) -> Result<Rendered, TemplateError> {
        let (messages, continued) = conversation.split_continued();
        let mut text = self.render_messages(conversation, messages, true)?;
        let calls = self.calls;
        let call = conversation.required.map(|tool| calls.start(tool));
        let text_header = self.channels().map(|channels| channels.text);
        let is_text = !continued.is_empty() || self.begins_with_text(conversation);
        let opened_text = text_header.filter(|_| call.is_none() && is_text);
        let grammar = match (conversation.required, conversation.grammar) {
            (Some(tool), _) => Some(calls.grammar_after_start(tool, conversation.tools)),
            // Tools stay possible beside a typed answer.
            (None, Some(grammar)) if !conversation.tools.is_empty() && opened_text.is_none() => {
                let call = calls.grammar(conversation.tools);
                Some(match text_header {
                    Some(header) => either([&after_text(header, grammar), &call]),
                    None => either([grammar, &call]),
                })
            }
            (None, Some(grammar)) => Some(grammar.to_owned()),
            (None, None) if self.tags_are_text && conversation.tools.iter().any(is_strict) => {
                calls.grammar_in_text(conversation.tools)
            }
            (None, None) => None,
        };
        let tags = self.reasoning.as_ref();
        let mut is_reasoning = tags.is_some_and(|tags| text.trim_end().ends_with(tags.open));
        let can_reason = self.can_reason(conversation) && continued.is_empty();
        if let Some(tags) = tags.filter(|_| is_reasoning && !can_reason) {
            text.push_str(&format!("\n{}\n\n", tags.close));
            is_reasoning = false;
        } else if let Some(tags) = tags.filter(|_| self.needs_empty_reasoning && !is_reasoning)
            && (!can_reason || is_thinking_off(conversation))
        {
            text.extend([tags.open, tags.close]);
        }
        let grammar = match (grammar, tags) {
            (Some(grammar), Some(tags)) if can_reason => {
                Some(after_reasoning(&grammar, [tags.open, tags.close], is_reasoning))
            }
            (grammar, _) => grammar,
        };
        let start = AnswerStart {
            is_call: call.is_some(),
            is_typed: conversation.grammar.is_some(),
            opening: call.unwrap_or_else(|| opened_text.unwrap_or_default().to_owned()),
            is_reasoning,
        };
        // An answer that is continued is a text, whose opening comes before it.
        match start.is_call {
            true => text.extend([continued, &start.opening]),
            false => text.extend([&start.opening, continued]),
        }
        Ok(Rendered { text, start, grammar })
    }

    /// Whether an answer on channels has neither reasoning nor calls. Muse-Glimmer's template cannot turn reasoning off.
    fn begins_with_text(&self, conversation: &Conversation<'_>) -> bool {
        let is_off = self.calls == CallFormat::Recipients && is_thinking_off(conversation);
        conversation.tools.is_empty() && (conversation.grammar.is_some() || is_off)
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
