//! Chat templates: Jinja from model authors, rendered with fuel and without environment.

use std::borrow::Cow;
use std::io::{self, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Serde};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Value};
use pomona_common::protocol::control::TextBundle;
use pomona_grammar::{after_reasoning, after_text, either};
use serde::Serialize;
use serde_json::Map;
use serde_json::ser::{Formatter, PrettyFormatter, Serializer};

use crate::call_format::{self, CallFormat};
use crate::conversation::{AnswerStart, Conversation, Message, Rendered};
use crate::reasoning::{CLOSE, OPEN, Tags};
use crate::tools;
use crate::turns;
use crate::{braces, channels};

/// Enough for a thousand long messages; a loop without end stops in well under a second.
const FUEL: u64 = 20_000_000;

/// Why a conversation is not rendered.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TemplateError {
    /// The model has no template.
    #[error("this model has no chat template: use /v1/completions")]
    Missing,
    /// The template itself raised an error, about the conversation.
    #[error("the model's chat template refuses this conversation: {0}")]
    Refused(String),
    /// The template is broken or ran out of fuel.
    #[error("the model's chat template failed: {0}")]
    Broken(String),
}

#[derive(Debug)]
pub(crate) struct Template {
    environment: Environment<'static>,
    /// Whether it writes tool definitions itself.
    knows_tools: bool,
    calls: CallFormat,
    /// Tags around the model's reasoning, if it reasons.
    pub(crate) reasoning: Option<Tags>,
    /// Whether tags of reasoning and calls are text for the model. Grammars hold no special tokens.
    pub(crate) tags_are_text: bool,
    bos_token: String,
    eos_token: String,
}

#[derive(Clone, Copy, Serialize)]
struct Context<'a> {
    #[serde(flatten)]
    variables: &'a Map<String, serde_json::Value>,
    messages: &'a [Message],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    tools: &'a [serde_json::Value],
    add_generation_prompt: bool,
    bos_token: &'a str,
    eos_token: &'a str,
}

impl Template {
    /// `special`: texts of the model's special tokens.
    pub(crate) fn new(bundle: &TextBundle, special: &[String]) -> Result<Self, TemplateError> {
        if bundle.chat_template.is_empty() {
            return Err(TemplateError::Missing);
        }
        let broken = |error: Error| TemplateError::Broken(error.to_string());
        let mut environment = Environment::new();
        let syntax = SyntaxConfig::builder()
            .trim_blocks(true)
            .lstrip_blocks(true)
            .build()
            .map_err(broken)?;
        environment.set_syntax(syntax);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_fuel(Some(FUEL));
        environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.add_function("raise_exception", |message: String| -> Result<Value, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, message))
        });
        environment.add_function("strftime_now", strftime_now);
        environment.add_filter("tojson", tojson);
        environment
            .add_template_owned("chat", without_generation_tags(&bundle.chat_template))
            .map_err(broken)?;
        let knows_tools = bundle.chat_template.contains("tools");
        Ok(Self {
            environment,
            knows_tools,
            calls: CallFormat::of(&bundle.chat_template, knows_tools),
            reasoning: Tags::of(&bundle.chat_template),
            tags_are_text: ![OPEN, CLOSE, tools::OPEN, tools::CLOSE, braces::OPEN]
                .iter()
                .any(|tag| special.iter().any(|special| special == tag)),
            bos_token: bundle.bos_token.clone(),
            eos_token: bundle.eos_token.clone(),
        })
    }

    /// Special tokens that are a part of calls.
    pub(crate) fn marks(&self) -> &'static [&'static str] {
        match self.calls {
            CallFormat::Marked => &[call_format::CALLS, call_format::ARGUMENTS, call_format::CALL_ID],
            CallFormat::Channels => &channels::SPECIAL_TOKENS,
            CallFormat::Braces => &braces::SPECIAL_TOKENS,
            CallFormat::Tagged | CallFormat::Functions | CallFormat::Bare => &[],
        }
    }

    /// Whether answers are messages on channels.
    pub(crate) fn has_channels(&self) -> bool {
        self.calls == CallFormat::Channels
    }

    pub(crate) fn render(&self, conversation: &Conversation<'_>) -> Result<Rendered, TemplateError> {
        let (messages, continued) = conversation.split_continued();
        let mut text = self.render_messages(conversation, messages, true)?;
        let calls = self.calls;
        let call = conversation.required.map(|tool| calls.start(tool));
        let opens_text = self.has_channels()
            && call.is_none()
            && (!continued.is_empty() || (conversation.grammar.is_some() && conversation.tools.is_empty()));
        let grammar = match (conversation.required, conversation.grammar) {
            (Some(tool), _) => Some(calls.grammar_after_start(tool, conversation.tools)),
            // Tools stay possible beside a typed answer.
            (None, Some(grammar)) if !conversation.tools.is_empty() && !opens_text => {
                let call = calls.grammar(conversation.tools);
                Some(match self.has_channels() {
                    true => either([&after_text(channels::FINAL, grammar), &call]),
                    false => either([grammar, &call]),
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
        }
        let grammar = match (grammar, tags) {
            (Some(grammar), Some(tags)) if can_reason => {
                Some(after_reasoning(&grammar, [tags.open, tags.close], is_reasoning))
            }
            (grammar, _) => grammar,
        };
        let start = AnswerStart {
            is_call: call.is_some(),
            opening: call.unwrap_or_else(|| if opens_text { channels::FINAL } else { "" }.to_owned()),
            is_reasoning,
        };
        // An answer that is continued is a text, whose opening comes before it.
        match start.is_call {
            true => text.extend([continued, &start.opening]),
            false => text.extend([&start.opening, continued]),
        }
        Ok(Rendered { text, start, grammar })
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
        if !self.can_reason(conversation) {
            variables
                .to_mut()
                .insert("enable_thinking".to_owned(), false.into());
        }
        let (messages, tools) = if self.has_channels() {
            (Cow::Owned(channels::conversation(messages)), conversation.tools)
        } else if self.knows_tools {
            (Cow::Borrowed(messages), conversation.tools)
        } else {
            (Cow::Owned(tools::as_text(messages, conversation.tools)), &[][..])
        };
        self.render_any_form(Context {
            variables: &variables,
            messages: &messages,
            tools,
            add_generation_prompt,
            bos_token: &self.bos_token,
            eos_token: &self.eos_token,
        })
    }

    /// Renders the first form of a conversation that the template takes without losing a system message.
    fn render_any_form(&self, context: Context<'_>) -> Result<String, TemplateError> {
        let render = |messages: &[Message]| self.render_as_is(&Context { messages, ..context });
        let mut forms = turns::FORMS.iter();
        let mut messages = Cow::Borrowed(context.messages);
        let mut refusal = None;
        loop {
            let rendered = match render(&messages) {
                Err(TemplateError::Refused(why)) => {
                    refusal.get_or_insert(TemplateError::Refused(why));
                    None
                }
                rendered => Some(rendered?),
            };
            let is_whole = |text: &String| {
                let is_system = |message: &&Message| message.role == "system";
                let mut system = messages.iter().filter(is_system);
                if system.all(|message| text.contains(message.content.trim())) {
                    return true;
                }
                // Some templates change it; others leave it out.
                let rest = messages.iter().filter(|message| !is_system(message)).cloned();
                let without = render(&rest.collect::<Vec<_>>());
                !without.is_ok_and(|without| without == *text)
            };
            match (rendered, forms.next()) {
                (Some(text), _) if is_whole(&text) => return Ok(text),
                (_, Some(form)) => messages = Cow::Owned(form(&messages)),
                (Some(text), None) => return Ok(text),
                (None, None) => return Err(refusal.unwrap_or(TemplateError::Missing)),
            }
        }
    }

    fn render_as_is(&self, context: &Context<'_>) -> Result<String, TemplateError> {
        let template = self
            .environment
            .get_template("chat")
            .map_err(|error| TemplateError::Broken(error.to_string()))?;
        template
            .render(Serde(context))
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidOperation => {
                    TemplateError::Refused(error.detail().unwrap_or("no reason given").to_owned())
                }
                _ => TemplateError::Broken(error.to_string()),
            })
    }
}

/// Whether the client wants arguments that match the tool's schema.
fn is_strict(tool: &serde_json::Value) -> bool {
    tool["function"]["strict"] == true
}

/// `{% generation %}` marks what an assistant wrote for training (transformers) and does nothing here; minijinja knows no
/// such tag. A condition that always holds cuts white space alike.
fn without_generation_tags(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(at) = rest.find("{%") {
        let (before, tag) = rest.split_at(at);
        out.push_str(before);
        let end = tag.find("%}").map_or(tag.len(), |end| end + 2);
        let (tag, after) = tag.split_at(end);
        let word = tag.trim_start_matches("{%").trim_end_matches("%}");
        match word.trim_matches(['-', '+']).trim() {
            "generation" => out.push_str(&tag.replace("generation", "if true")),
            "endgeneration" => out.push_str(&tag.replace("endgeneration", "endif")),
            _ => out.push_str(tag),
        }
        rest = after;
    }
    out + rest
}

/// The day, for templates that tell the model; only the directives that published ones use.
fn strftime_now(format: &str) -> String {
    const MONTHS: [&str; 12] = [
        "January",
        "February",
        "March",
        "April",
        "May",
        "June",
        "July",
        "August",
        "September",
        "October",
        "November",
        "December",
    ];
    let seconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    let (year, month, day) = civil_from_days((seconds / 86_400) as i64);
    let name = MONTHS[month as usize - 1];
    format
        .replace("%Y", &year.to_string())
        .replace("%m", &format!("{month:02}"))
        .replace("%d", &format!("{day:02}"))
        .replace("%B", name)
        .replace("%b", &name[..3])
}

/// Days since 1970 into year, month, day (Howard Hinnant, "chrono-compatible low-level date
/// algorithms").
fn civil_from_days(days: i64) -> (i64, u32, u32) {
    let z = days + 719_468;
    let era = z.div_euclid(146_097);
    let doe = z.rem_euclid(146_097);
    let yoe = (doe - doe / 1460 + doe / 36_524 - doe / 146_096) / 365;
    let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
    let mp = (5 * doy + 2) / 153;
    let day = (doy - (153 * mp + 2) / 5 + 1) as u32;
    let month = if mp < 10 { mp + 3 } else { mp - 9 } as u32;
    (yoe + era * 400 + i64::from(month <= 2), month, day)
}

/// JSON as Python writes it, which is what models were trained on.
pub(crate) fn python_json(
    value: &impl Serialize,
    indent: Option<usize>,
) -> Result<String, serde_json::Error> {
    let mut out = Vec::new();
    match indent {
        Some(width) => {
            let width = " ".repeat(width.min(16));
            let formatter = PrettyFormatter::with_indent(width.as_bytes());
            value.serialize(&mut Serializer::with_formatter(&mut out, formatter))?;
        }
        None => value.serialize(&mut Serializer::with_formatter(&mut out, SpacedFormatter))?,
    }
    Ok(String::from_utf8_lossy(&out).into_owned())
}

/// A space after commas and colons.
struct SpacedFormatter;

impl Formatter for SpacedFormatter {
    fn begin_array_value<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        writer.write_all(if first { b"" } else { b", " })
    }

    fn begin_object_key<W: ?Sized + Write>(&mut self, writer: &mut W, first: bool) -> io::Result<()> {
        writer.write_all(if first { b"" } else { b", " })
    }

    fn begin_object_value<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        writer.write_all(b": ")
    }
}

/// `tojson` as transformers renders it: no HTML escapes.
fn tojson(value: &Value, arguments: Kwargs) -> Result<String, Error> {
    let indent: Option<usize> = arguments.get("indent")?;
    let _: Option<bool> = arguments.get("ensure_ascii")?;
    arguments.assert_all_used()?;
    python_json(value, indent).map_err(|error| Error::new(ErrorKind::InvalidOperation, error.to_string()))
}

#[cfg(test)]
mod tests;
