//! Answers as llama-server has them.

use std::collections::BTreeMap;

use pomona_common::{Accounting, Reuse};
use serde_json::{Map, Value, json};

use crate::http::error::{Dialect, ErrorReply};
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::answers::{Answers, Ending, Event};
use crate::pipeline::fill::is_cache_fill;
use crate::pipeline::respond::{Format, WholeAnswer};
use crate::pipeline::running::Running;
use crate::request::size::Size;

#[derive(Debug)]
pub(crate) struct InfillFormat {
    /// Paths of the fields to return, such as `timings/prompt_n`; empty for all.
    selected: Vec<String>,
    /// Endings of streamed answers, which are sent with the accounting.
    endings: BTreeMap<usize, Ending>,
}

impl InfillFormat {
    pub(super) fn new(selected: Vec<String>) -> Self {
        Self { selected, endings: BTreeMap::new() }
    }

    /// The last object of one answer, once all answers are complete.
    fn result(&self, answers: &Answers, index: usize, content: &str, ending: &Ending) -> Value {
        let running = &answers.running;
        let (prompt, unknown) = (running.prompt(index), Accounting::default());
        let accounting = answers.accountings().get(index).copied().unwrap_or(&unknown);
        let (stop_type, stopping_word) = match ending {
            Ending::Stop | Ending::Calls => ("eos", ""),
            Ending::StopString(word) if !word.is_empty() => ("word", word.as_str()),
            Ending::StopString(_) | Ending::Length => ("limit", ""),
        };
        let mut body = json!({
            "index": index,
            "content": if is_cache_fill(&running.request) { "" } else { content },
            "model": running.model.name.as_str(),
            "stop": true,
            "stop_type": stop_type,
            "stopping_word": stopping_word,
            "tokens_evaluated": accounting.prompt_tokens,
            "tokens_predicted": accounting.completion_tokens,
            // The tokens in the cache afterwards; the last one was never fed back.
            "tokens_cached": accounting.prompt_tokens.saturating_add(accounting.completion_tokens.saturating_sub(1)),
            "truncated": prompt.is_truncated,
            "timings": timings(accounting, answers.reuse(index)),
        });
        let has_prompt = self.selected.is_empty() || self.selected.iter().any(|path| path == "prompt");
        if let Some(text) = running.text.as_ref().filter(|_| has_prompt) {
            body["prompt"] = text.text_of(&prompt.ids).into();
        }
        select(body, &self.selected)
    }
}

impl Format for InfillFormat {
    fn accept(&mut self) -> Size {
        Size::of_value(&self.selected.as_slice().into())
    }

    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value {
        let result = |(index, choice): (usize, &WholeAnswer)| {
            self.result(answers, index, &choice.text(), &choice.ending)
        };
        match choices {
            [only] => result((0, only)),
            _ => choices.iter().enumerate().map(result).collect(),
        }
    }

    fn begin(&mut self, _: &Running) -> String {
        String::new()
    }

    fn event(&mut self, answers: &Answers, event: Event) -> String {
        let data = |body: Value| format!("data: {body}\n\n");
        match event {
            Event::More { choice, deltas, .. } if !is_cache_fill(&answers.running.request) => {
                let piece = |delta| match delta {
                    Delta::Piece(Piece::Text(text)) => {
                        Some(json!({ "index": choice, "content": text, "stop": false }))
                    }
                    _ => None,
                };
                deltas.into_iter().filter_map(piece).map(data).collect()
            }
            Event::End(choice, ending) => {
                self.endings.insert(choice, ending);
                String::new()
            }
            Event::Complete => {
                let endings = self.endings.iter();
                let results = endings.map(|(index, ending)| self.result(answers, *index, "", ending));
                results.map(data).collect()
            }
            Event::Failed(failure) => data(ErrorReply::from(&failure).body(Dialect::OpenAi)),
            Event::More { .. } | Event::KeepAlive => String::new(),
        }
    }

    fn has_empty_event(&self) -> bool {
        false
    }
}

fn timings(accounting: &Accounting, reuse: Reuse) -> Value {
    let prefilled = accounting.prompt_tokens.saturating_sub(accounting.cached_tokens);
    let mut timings = json!({ "cache_n": accounting.cached_tokens });
    for (phase, tokens, ms) in [
        ("prompt", prefilled, accounting.prefill_ms),
        ("predicted", accounting.completion_tokens, accounting.decode_ms),
    ] {
        // llama.vim formats these as numbers, so they are never null.
        let ratio = |amount: f64, per: f64| if per > 0.0 { amount / per } else { 0.0 };
        timings[format!("{phase}_n")] = tokens.into();
        timings[format!("{phase}_ms")] = ms.into();
        timings[format!("{phase}_per_token_ms")] = ratio(ms, tokens.into()).into();
        timings[format!("{phase}_per_second")] = ratio(f64::from(tokens) * 1e3, ms).into();
    }
    if reuse.drafted_tokens > 0 {
        timings["draft_n"] = reuse.drafted_tokens.into();
        timings["draft_n_accepted"] = reuse.accepted_tokens.into();
    }
    timings
}

/// Keeps the values at these paths, each under its whole path as the key. Unknown paths are left out.
fn select(body: Value, paths: &[String]) -> Value {
    if paths.is_empty() {
        return body;
    }
    let field = |path: &String| Some((path.clone(), body.pointer(&format!("/{path}"))?.clone()));
    paths.iter().filter_map(field).collect::<Map<_, _>>().into()
}
