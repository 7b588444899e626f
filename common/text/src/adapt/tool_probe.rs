//! Finds out whether a template shows tools to its model, and whether the calls that it teaches can be read.

use std::sync::Arc;

use serde_json::{Value, json};

use super::Adapter;
use super::rules::{TOOL_NAME, conversation, marker, tool};
use crate::calls::{Call, Part};
use crate::conversation::AnswerStart;
use crate::parser::AnswerParser;
use crate::reasoning::Tags;

/// Bytes behind a call's argument within which the call has ended.
const MAX_ENDING_BYTES: usize = 128;

impl Adapter {
    /// False only if the template takes a tool and leaves it out. A template's refusal is passed on to the client.
    pub(crate) fn shows_tools(&self) -> bool {
        let prompts = ["u", "su"].map(|turns| self.probe(&conversation(turns), &[tool()]));
        prompts.iter().all(Option::is_none)
            || prompts.iter().flatten().any(|prompt| prompt.contains(TOOL_NAME))
    }

    /// False only if the template writes a call that the parser does not read back. The parser gets `marks`, but none of
    /// the other `special` tokens, as in an answer.
    pub(crate) fn has_readable_calls(
        &self,
        reasoning: Option<Tags>,
        marks: &[&str],
        special: &[String],
    ) -> bool {
        let decoded = |turns: &str| {
            let prompt = self.probe(&conversation(turns), &[tool()])?;
            let skipped = special.iter().filter(|token| !marks.contains(&token.as_str()));
            let (_, after_question) = prompt.split_once(&marker(0))?;
            Some(skipped.fold(after_question.to_owned(), |text, token| text.replace(token, "")))
        };
        let (Some(before_answer), Some(whole)) = (decoded("u"), decoded("ucr")) else {
            return true;
        };
        let Some(argument) = whole.find(&marker(1)) else {
            return true;
        };

        // Bare JSON has to begin the answer. A call behind a mark is found anywhere, even if the prompt for an answer
        // differs from the history.
        let shared = before_answer.bytes().zip(whole.bytes()).take_while(|(one, other)| one == other).count();
        // No template says where its call ends and the turn's closing text begins.
        let ends = argument..=whole.len().min(argument + MAX_ENDING_BYTES);
        let tools: Arc<[Value]> = Arc::new([tool()]);
        let mut answers = [shared, 0].into_iter().flat_map(|start| ends.clone().map(move |end| start..end));
        answers.any(|range| whole.get(range).is_some_and(|answer| self.reads_call(answer, reasoning, &tools)))
    }

    fn reads_call(&self, answer: &str, reasoning: Option<Tags>, tools: &Arc<[Value]>) -> bool {
        let start = AnswerStart::default();
        let mut parser = match self.calls.channels() {
            Some(channels) => AnswerParser::of_channels(channels, &start, tools.clone()),
            None => AnswerParser::new(&start, reasoning, tools.clone()),
        };
        let call = Part::Call(Call { name: TOOL_NAME.to_owned(), arguments: json!({ "path": marker(1) }) });
        parser.push(answer).contains(&call) || parser.finish().contains(&call)
    }
}
