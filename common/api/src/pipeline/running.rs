//! A request whose answers are being made, as the formats of all protocols see it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::stall::StallDetector;
use pomona_common::{Accounting, AnswerSource, Class, ModelRecord, Request, RequestId};
use pomona_text::{AnswerParser, AnswerText, Decoding, ModelText};
use serde_json::Value;

use crate::backend::GenerationStream;
use crate::pipeline::answer_plan::{AnswerPlan, Starter};
use crate::pipeline::prewarm::Prewarm;
use crate::pipeline::resolve::ResolvedPrompt;
use crate::request::body::Lease;
use crate::request::completion::CompletionRequest;
use crate::telemetry::caller_semaphore::CallerPermit;
use crate::telemetry::ingress_stats::IngressStats;
use crate::telemetry::reported::Reported;
use crate::telemetry::stall::Stall;
use crate::telemetry::usage::{Cost, Tally};

pub(crate) struct Running {
    pub(crate) id: RequestId,
    pub(crate) request: CompletionRequest,
    pub(crate) prompts: Vec<ResolvedPrompt>,
    /// The answers that have begun their prompt's new turn.
    pub(crate) new_turns: BTreeSet<usize>,
    /// Images of the request that the model does not get.
    pub(crate) unseen_images: u32,
    /// When the request was read.
    pub(crate) began: Instant,
    pub(crate) ingress_stats: Arc<IngressStats>,
    pub(crate) created_s: u64,
    pub(crate) class: Class,
    /// Source of the first answer, or of the one that moved last.
    pub(crate) source: AnswerSource,
    pub(crate) model: ModelRecord,
    /// None of a model that takes text.
    pub(crate) text: Option<Arc<ModelText>>,
    /// Streams of the answers that start first.
    pub(crate) streams: Vec<GenerationStream>,
    /// A plan for every answer, including those that start later.
    pub(crate) plans: Vec<AnswerPlan>,
    pub(crate) start: Starter,
    /// Set if a person's question may follow the answer.
    pub(crate) prewarm: Option<Prewarm>,
    pub(crate) tally: Tally,
    /// Time limit for getting a slot.
    pub(crate) waits: Duration,
    pub(crate) timeouts: ProgressTimeouts,
    /// Its place among the concurrent requests.
    pub(crate) _permit: CallerPermit,
    /// Memory of a large request.
    pub(crate) lease: Lease,
    pub(crate) reports: Box<dyn Fn() -> Vec<Reported> + Send + Sync>,
}

impl Running {
    /// The comment line that keeps a silent stream open.
    pub(crate) fn keep_alive(&self) -> String {
        let reports = if self.class == Class::Batch { (self.reports)() } else { Vec::new() };
        let reported = reports.iter().find(|reported| Some(reported.node) == self.source.node());
        match reported.and_then(Stall::of) {
            Some(stall) => format!(": keep-alive: {stall}\n"),
            None => ": keep-alive\n".to_owned(),
        }
    }

    pub(crate) fn prompt_tokens(&self) -> u32 {
        self.prompts.iter().map(|prompt| prompt.tokens).sum()
    }

    /// Adds the number of unseen images to an object of usage, if there are any.
    pub(crate) fn with_unseen_images(&self, usage: Value) -> Value {
        with_unseen_images(usage, self.unseen_images)
    }

    /// The prompt of one of the answers.
    pub(crate) fn prompt(&self, choice: usize) -> &ResolvedPrompt {
        let prompt = &self.prompts[choice / self.request.choices as usize];
        prompt.new_turn.as_deref().filter(|_| self.new_turns.contains(&choice)).unwrap_or(prompt)
    }

    /// Plans an answer anew, as a turn after the final message; `None` if it has no such turn, or is one already.
    pub(crate) fn begin_new_turn(&mut self, choice: usize) -> Option<Request> {
        let turn = self.prompt(choice).new_turn.as_deref()?;
        let mut work = self.plans[choice].work.clone();
        (work.prompt, work.images, work.grammar) =
            (turn.ids.clone(), turn.images.clone(), turn.grammar.clone());
        work.hints.boundaries.clone_from(&turn.boundaries);
        work.max_tokens = work.max_tokens.min(self.model.context - turn.tokens);

        self.new_turns.insert(choice);
        self.plans[choice].work = work.clone();
        Some(work)
    }

    pub(crate) fn stall_detector(&self, choice: usize) -> StallDetector {
        StallDetector::new(self.timeouts, self.class, self.prompt(choice).tokens)
    }

    /// The first token of its prompt, where that is scored.
    pub(crate) fn first_scored(&self, choice: usize) -> Option<u32> {
        let first = self.prompt(choice).ids.first().copied();
        first.filter(|_| self.request.echoes_logprobs())
    }

    /// Text of its prompt, where it is to be echoed.
    pub(crate) fn echo(&self, choice: usize) -> &str {
        &self.prompt(choice).echo
    }

    /// The id of a call, in nine letters and digits: Mistral's templates take no other.
    pub(crate) fn call_id(&self, choice: usize, nth: usize) -> String {
        let request = (self.id.bits() as usize ^ (choice >> 4)) & 0xff_ffff;
        format!("{request:06x}{:x}{:02x}", choice & 0xf, nth & 0xff)
    }

    /// Records the wait for the first byte.
    pub(crate) fn has_first_text(&self) {
        if self.request.stream {
            self.ingress_stats.record_first_byte(self.class, self.began.elapsed());
        }
    }

    /// Accounts a finished answer, of which `counted` tokens are counted. Text answers count the rest now.
    pub(crate) fn finished(&self, cost: Cost, counted: u32) {
        let accounting = &cost.accounting;
        if self.text.is_none() || accounting.node.is_none() {
            self.tally.took(accounting.completion_tokens.saturating_sub(counted) as usize);
        } else if !accounting.build.is_empty() {
            // Without an engine's own accounting, the sources are unknown.
            self.ingress_stats.count_tokens(accounting, cost.reuse);
        }
        self.tally.finished(cost);
    }

    /// Turns the tokens of one of the answers into text; `None` for a model that takes text.
    pub(crate) fn decoder(&self, choice: usize) -> Option<AnswerText> {
        Some(self.text.as_ref()?.answer(Decoding {
            continues_text: !self.request.is_chat() || self.prompt(choice).start.is_begun,
            keeps_special_tokens: self.request.keeps_special_tokens,
        }))
    }

    /// Separates the parts of one of the answers.
    pub(crate) fn parser(&self, choice: usize) -> AnswerParser {
        let is_chat = self.request.is_chat();
        match &self.text {
            Some(text) if is_chat => {
                text.parser(&self.prompt(choice).start, self.request.tools.definitions.clone())
            }
            // Servers that know no tools pass a model's calls on as text.
            None if is_chat => {
                let is_typed = self.request.output.is_some();
                AnswerParser::of_text(self.request.tools.definitions.clone(), is_typed)
            }
            _ => AnswerParser::default(),
        }
    }

    /// Accounting of an answer that the endpoint stopped after so many tokens, as the engine reports it or as known
    /// here. Later tokens are not counted.
    pub(crate) fn cut(
        &self,
        choice: usize,
        reported: Option<Accounting>,
        completion_tokens: u32,
    ) -> Accounting {
        let known = || Accounting {
            prompt_tokens: self.prompt(choice).tokens,
            node: self.source.node(),
            ..Accounting::default()
        };
        Accounting { completion_tokens, ..reported.unwrap_or_else(known) }
    }
}

pub(crate) fn with_unseen_images(mut usage: Value, count: u32) -> Value {
    if count > 0 {
        usage["unseen_images"] = count.into();
    }
    usage
}
