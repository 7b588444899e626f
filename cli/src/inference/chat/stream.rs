//! Reads a streamed chat completion: its text, its progress, and how it ended.

use std::io::BufRead;

use anyhow::{Context, bail};
use pomona_common::protocol::prefill::PREFILL_COMMENT;
use serde::Deserialize;

use super::status_line::Phase;
use crate::client::endpoint::{ApiError, StreamLine, chat_lines};
use crate::terminal::format::counted;

#[derive(Debug, PartialEq)]
pub(super) enum StreamEvent {
    Text(String),
    Reasoning(String),
    /// The prefill goes on.
    Progress(Phase),
    /// Any other sign of life.
    KeepAlive,
}

/// What a stream has said besides its text.
#[derive(Debug, Default)]
pub(super) struct Ending {
    usage: Usage,
    pub(super) has_reasoned: bool,
    is_cut: bool,
    has_looped: bool,
}

impl Ending {
    /// Where and why the answer was cut, if it was.
    pub(super) fn cut(&self, max_tokens: Option<u32>) -> Option<String> {
        let tokens = self.usage.completion_tokens;
        let cause = match max_tokens {
            _ if !self.is_cut => return None,
            _ if self.has_looped => ", since it repeated itself: ask again, or in other words",
            Some(limit) if tokens >= limit => " by --max-tokens: raise that, or leave it out",
            _ => {
                " by the model's context, or by a limit of the model, API key or server: shorten the conversation, or set --max-tokens"
            }
        };
        Some(format!("after {}{cause}", counted(tokens, "token")))
    }

    pub(super) fn unseen_warning(&self, model: &str) -> Option<String> {
        let images = match self.usage.unseen_images {
            0 => return None,
            1 => "1 image".to_owned(),
            count => format!("{count} images"),
        };
        Some(format!(
            "warning: the model answered without seeing {images}: `pomona model show {model}` says whether it sees"
        ))
    }
}

#[derive(Deserialize)]
struct Chunk {
    #[serde(default)]
    choices: Vec<Choice>,
    usage: Option<Usage>,
    #[serde(default)]
    pomona: Vec<Accounting>,
    error: Option<ApiError>,
}

#[derive(Debug, Default, Deserialize)]
struct Usage {
    #[serde(default)]
    completion_tokens: u32,
    #[serde(default)]
    unseen_images: u32,
}

#[derive(Deserialize)]
struct Accounting {
    ended_by: Option<String>,
}

#[derive(Deserialize)]
struct Choice {
    #[serde(default)]
    delta: Delta,
    finish_reason: Option<String>,
}

#[derive(Default, Deserialize)]
struct Delta {
    content: Option<String>,
    reasoning_content: Option<String>,
}

/// Reads to the end of the stream, or until `on_event` fails.
pub(super) fn read(
    stream: impl BufRead,
    mut on_event: impl FnMut(StreamEvent) -> anyhow::Result<()>,
) -> anyhow::Result<Ending> {
    let mut ending = Ending::default();
    for line in chat_lines(stream) {
        match line.context("the response was interrupted: see `pomona logs`")? {
            StreamLine::Data(data) => on_event(read_chunk(serde_json::from_str(&data)?, &mut ending)?)?,
            StreamLine::Comment(comment) => {
                if let Some(progress) = comment.strip_prefix(PREFILL_COMMENT) {
                    on_event(StreamEvent::Progress(Phase::Prefill(serde_json::from_str(progress)?)))?;
                }
            }
        }
    }
    Ok(ending)
}

fn read_chunk(chunk: Chunk, ending: &mut Ending) -> anyhow::Result<StreamEvent> {
    if let Some(error) = chunk.error {
        bail!("{error}");
    }
    if let Some(usage) = chunk.usage {
        ending.usage = usage;
    }
    ending.has_looped |= chunk.pomona.iter().any(|answer| answer.ended_by.as_deref() == Some("loop_guard"));

    let Some(Choice { delta, finish_reason }) = chunk.choices.into_iter().next() else {
        return Ok(StreamEvent::KeepAlive);
    };
    ending.is_cut |= finish_reason.as_deref() == Some("length");
    ending.has_reasoned |= delta.reasoning_content.is_some();
    Ok(match delta.content.filter(|text| !text.is_empty()) {
        Some(text) => StreamEvent::Text(text),
        None => delta.reasoning_content.map_or(StreamEvent::KeepAlive, StreamEvent::Reasoning),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::prefill::PrefillProgress;

    use super::*;

    #[test]
    fn prefill_and_reasoning_are_progress_and_other_comments_are_skipped() {
        let lines = [
            ": keep-alive",
            r#": prefill {"done":1,"tokens":4,"left_ms":null}"#,
            r#"data: {"choices":[]}"#,
            r#"data: {"choices":[{"delta":{"reasoning_content":"hm"}}]}"#,
            r#"data: {"choices":[{"delta":{"content":"hi"}}]}"#,
        ];
        let mut events = Vec::new();
        let collect = |event| {
            events.push(event);
            Ok(())
        };
        read(lines.join("\n\n").as_bytes(), collect).unwrap();

        let expected = [
            StreamEvent::Progress(Phase::Prefill(PrefillProgress { done: 1, tokens: 4, left_ms: None })),
            StreamEvent::KeepAlive,
            StreamEvent::Reasoning("hm".into()),
            StreamEvent::Text("hi".into()),
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn a_cut_answer_names_its_cause() {
        let cut = |reason: &str, accounting: &str, max_tokens: Option<u32>| {
            let last = format!(r#"{{"choices":[{{"delta":{{}},"finish_reason":"{reason}"}}]}}"#);
            let usage =
                format!(r#"{{"choices":[],"usage":{{"completion_tokens":9}},"pomona":[{accounting}]}}"#);
            let stream = format!("data: {last}\n\ndata: {usage}\n\ndata: [DONE]\n\n");
            read(stream.as_bytes(), |_| Ok(())).unwrap().cut(max_tokens)
        };
        assert_eq!(cut("stop", "{}", Some(9)), None);
        for (accounting, max_tokens, cause) in [
            ("{}", Some(9), "after 9 tokens by --max-tokens"),
            ("{}", Some(10), "context"),
            ("{}", None, "context"),
            (r#"{"ended_by":"loop_guard"}"#, Some(9), "repeated itself"),
        ] {
            let said = cut("length", accounting, max_tokens).unwrap();
            assert!(said.contains(cause), "{said}");
        }
    }

    #[test]
    fn unseen_images_get_a_warning() {
        let warning = |usage: &str| {
            let text = r#"{"choices":[{"delta":{"content":"hi"}}],"usage":null}"#;
            let stream =
                format!("data: {text}\n\ndata: {{\"choices\":[],\"usage\":{usage}}}\n\ndata: [DONE]\n\n");
            let ending = read(stream.as_bytes(), |_| Ok(())).unwrap();
            ending.unseen_warning("m")
        };
        assert_eq!(warning(r#"{"prompt_tokens":9}"#), None);
        assert!(warning(r#"{"unseen_images":2}"#).unwrap().contains("2 images"));
    }
}
