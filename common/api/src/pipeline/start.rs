//! Reserves a request's tokens, plans one [`Request`] for each prompt and choice, and starts the first few.

use std::collections::BTreeSet;
use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::{
    AnswerSource, Failure, Hints, ModelRecord, NodeId, Request, Sampling, Task, TextRequest, limits,
};
use pomona_keys::{Denied, default_answer_lengths, line_reservation};
use tracing::Span;

use crate::access::KeyReservation;
use crate::backend::{Backend, GenerationStream};
use crate::http::error::Refusal;
use crate::pipeline::admission::Admitted;
use crate::pipeline::answer_plan::AnswerPlan;
use crate::pipeline::as_text::{Context, as_text};
use crate::pipeline::fill;
use crate::pipeline::random::random_seed;
use crate::pipeline::resolve::{Resolved, ResolvedPrompt};
use crate::request::completion::CompletionRequest;
use crate::telemetry::usage::{RequestInfo, SamplingRecord};

/// A request that is resolved for one version of its model.
pub(super) struct Prepared {
    pub(super) model: ModelRecord,
    pub(super) request: CompletionRequest,
    pub(super) resolved: Resolved,
    /// The request's, with the model's defaults.
    pub(super) sampling: Sampling,
    pub(super) fingerprint: Option<String>,
}

/// A resolved request, before its answers are started.
pub(super) struct Start<'a, B> {
    pub(super) prepared: Prepared,
    pub(super) admitted: &'a Admitted<'a, B>,
    pub(super) is_spilled: bool,
    /// Longest answer where the client names none.
    pub(super) longest: u32,
}

impl<B: Backend> Start<'_, B> {
    /// Starts the first answers; also returns the plans of all. `newer` prepares the request for the catalogue's version,
    /// if this machine's is older.
    pub(super) async fn generate(
        &mut self,
        backend: &B,
        reservation: Option<&KeyReservation>,
        newer: Option<impl Future<Output = Option<Prepared>>>,
    ) -> Result<(Vec<GenerationStream>, Vec<AnswerPlan>), Refusal> {
        if let Some(reservation) = reservation {
            self.reserve(reservation)?;
        }
        let mut plans = self.plan()?;
        if let Some(first) = plans.first() {
            Span::current().record("task", first.work.task.name());
        }

        let mut first = None;
        let may_leave =
            || plans.first().is_some_and(|plan| !plan.is_cache_fill && backend.may_leave(&plan.work));
        if let Some(newer) = newer.filter(|_| may_leave())
            && let Some(newer) = newer.await
        {
            first = self.start_either(backend, &mut plans, newer).await?;
        }

        let mut streams = Vec::new();
        for plan in plans.iter_mut().take(limits::GUARANTEED_CHOICES) {
            let stream = match first.take() {
                Some(stream) => stream,
                None => plan.clone().start(backend).await?,
            };
            streams.push(stream);
            let charged = std::mem::take(&mut plan.charged_tokens);
            if let Some(reservation) = reservation {
                reservation.note_prompt(charged.into());
            }
        }
        Ok((streams, plans))
    }

    /// Starts the first answer here, or elsewhere with the newer version. All other answers then have its version.
    async fn start_either(
        &mut self,
        backend: &B,
        plans: &mut Vec<AnswerPlan>,
        newer: Prepared,
    ) -> Result<Option<GenerationStream>, Failure> {
        let own = std::mem::replace(&mut self.prepared, newer);
        let newer_plans = self.plan().unwrap_or_default();
        let newer = std::mem::replace(&mut self.prepared, own);
        let Some((here, elsewhere)) = plans.first().zip(newer_plans.first()) else {
            return Ok(None);
        };

        let stream = here.clone().start_either(backend, Some(elsewhere.work.clone())).await?;
        if stream.source.node() != backend.own_node() {
            (self.prepared, *plans) = (newer, newer_plans);
        }
        Ok(Some(stream))
    }

    fn plan(&self) -> Result<Vec<AnswerPlan>, Failure> {
        let seed =
            if self.prepared.request.seeded { self.prepared.request.sampling.seed } else { random_seed() };
        let mut plans = Vec::new();
        for (nth, prompt) in self.prepared.resolved.prompts.iter().enumerate() {
            let text = self.text(nth, prompt)?.map(Arc::new);
            let for_clouds = text.clone().and_then(|text| self.check_clouds(prompt).map(|()| text));

            for choice in 0..self.prepared.request.choices {
                // A client's seed gives each prompt the answers that it would get alone. Otherwise all answers differ.
                let step = if self.prepared.request.seeded { u64::from(choice) } else { plans.len() as u64 };
                let seed = seed.wrapping_add(step);
                let is_charged = choice == 0 || self.prepared.request.scores_prompt();
                plans.push(AnswerPlan {
                    work: self.work(self.task(text.as_ref().ok()), prompt, plans.len() as u32, seed),
                    for_clouds: for_clouds.clone(),
                    seed: self.prepared.request.seeded.then_some(seed),
                    is_cache_fill: fill::is_cache_fill(&self.prepared.request),
                    charged_tokens: if is_charged { prompt.tokens } else { 0 },
                });
            }
        }
        Ok(plans)
    }

    /// Says why no cloud may answer a prompt, if so.
    fn check_clouds(&self, prompt: &ResolvedPrompt) -> Result<(), &'static str> {
        if self.is_spilled {
            Err("the request already spilled over from another cluster")
        } else if !self.admitted.only_nodes.is_empty() {
            Err("the request names its nodes")
        } else if self.admitted.caller.is_line() {
            // A cloud would bill every attempt of a line that runs again.
            Err("lines of a batch job stay in the cluster")
        } else if prompt.has_new_image {
            // The text has notes in the places of images.
            Err("the last message has an image, which stays in the cluster")
        } else {
            Ok(())
        }
    }

    /// Images of the request that some of its answers are made without.
    pub(super) fn unseen_images(&self, streams: &[GenerationStream]) -> u32 {
        if streams.iter().all(|stream| stream.source.node().is_some()) {
            self.prepared.request.image_notes - self.prepared.resolved.images()
        } else {
            self.prepared.request.image_notes
        }
    }

    pub(super) fn info(
        &self,
        backend: &B,
        (streams, plans): (&[GenerationStream], &[AnswerPlan]),
    ) -> RequestInfo {
        let Prepared { model, request, resolved, .. } = &self.prepared;
        let default_effort = || Some(backend.default_effort(&model.name)?.as_str().to_owned());
        let first = plans.first().filter(|_| resolved.text.is_some());
        let prompt_tokens = resolved.prompts.iter().map(|prompt| prompt.tokens).sum();
        RequestInfo {
            choices: resolved.prompts.len() as u32 * request.choices,
            fingerprint: self.prepared.fingerprint.clone(),
            sampling: first.map(|plan| {
                let effort = request.effort.clone().or_else(default_effort);
                SamplingRecord::of(&plan.work, effort, !request.seeded && resolved.prompts.len() > 1)
            }),
            ..self.admitted.info(first_source(streams), self.admitted.class.0, prompt_tokens)
        }
    }

    /// Reserves what a request may take from the limits of its key. Without a length from the client, an answer is as
    /// long as they allow, up to the default length. Lines of batch jobs are never shortened.
    fn reserve(&mut self, reservation: &KeyReservation) -> Result<(), Denied> {
        let (prompts, choices) = (&self.prepared.resolved.prompts, u64::from(self.prepared.request.choices));
        let reads = if self.prepared.request.scores_prompt() { choices } else { 1 };
        let prompt_tokens: u64 = prompts.iter().map(|prompt| u64::from(prompt.tokens) * reads).sum();
        let answers = prompts.len() as u64 * choices;
        if let Some(terms) = self.admitted.caller.terms().filter(|_| self.admitted.caller.is_line()) {
            let longest = prompts.iter().map(|prompt| u64::from(self.max_tokens(prompt)));
            let longest = longest.sum::<u64>() * choices;
            let asked = self.prepared.request.max_tokens.is_some().then_some(longest);
            let tokens = line_reservation(terms, &self.prepared.model.name, prompt_tokens, (asked, answers));
            reservation.reserve(tokens)?;
            let is_covered = asked.is_some_and(|asked| tokens >= prompt_tokens + asked);
            return if is_covered { Ok(()) } else { reservation.check_open_line() };
        }
        let is_open = self.prepared.request.max_tokens.is_none() || self.prepared.request.has_default_length;
        let terms = self.admitted.caller.terms().filter(|_| is_open);
        let lengths = terms.and_then(|terms| {
            default_answer_lengths(terms, &self.prepared.model.name, prompt_tokens, answers)
        });
        let mut reserved = Ok(());
        for longest in lengths.map_or(vec![u32::MAX], Vec::from) {
            self.longest = longest;
            let answer_tokens: u64 = prompts.iter().map(|prompt| u64::from(self.max_tokens(prompt))).sum();
            reserved = reservation.reserve(prompt_tokens + answer_tokens * choices);
            if reserved.is_ok() {
                break;
            }
        }
        reserved
    }

    /// Longest answer: what the client says, and what the context leaves.
    fn max_tokens(&self, prompt: &ResolvedPrompt) -> u32 {
        let room = match self.prepared.resolved.text {
            Some(_) => self.prepared.model.context.saturating_sub(prompt.tokens).max(1),
            // An adopted server counts the tokens.
            None => self.prepared.model.context,
        };
        let asked = self.prepared.request.max_tokens.unwrap_or(u32::MAX);
        asked.min(self.longest).clamp(1, room)
    }

    /// The same of a cloud, where each token costs.
    fn usual_tokens(&self, prompt: &ResolvedPrompt) -> u32 {
        let max = self.max_tokens(prompt);
        match self.prepared.request.max_tokens {
            Some(_) => max,
            None => max.min(limits::DEFAULT_MAX_TOKENS),
        }
    }

    /// The request for servers that are not ours, or why they cannot answer it.
    fn text(
        &self,
        nth: usize,
        prompt: &ResolvedPrompt,
    ) -> Result<Result<TextRequest, &'static str>, Failure> {
        let context = Context {
            request: self.admitted.id,
            caller: self.admitted.caller,
            pools: self.admitted.pools.clone(),
            class: self.admitted.class.0,
            model: &self.prepared.model,
            prompt_tokens: prompt.tokens,
            max_tokens: if self.prepared.model.digests.is_adopted() {
                self.max_tokens(prompt)
            } else {
                self.usual_tokens(prompt)
            },
        };
        let text = as_text(&context, &self.prepared.request, &self.prepared.request.prompts[nth]);
        if let (true, Err(why)) = (self.prepared.model.digests.is_adopted(), &text) {
            let text = format!("`{}` runs on an adopted server: {why}", self.prepared.model.name);
            return Err(Failure::invalid("", InvalidCode::Unsupported, text));
        }
        Ok(text)
    }

    fn stop_tokens(&self) -> Vec<u32> {
        let Some(text) = &self.prepared.resolved.text else {
            return Vec::new();
        };
        let (request, mut tokens) = (&self.prepared.request, Vec::new());
        if !request.ignore_eos {
            if fill::is_fill(request) {
                tokens.extend(text.fill_end_tokens());
            }
            tokens.extend(text.stop_tokens());
            tokens.extend(text.turn_end_tokens().iter().filter(|_| request.is_chat()));
        }

        // Answers are decoded without special tokens, so the engine has to look for those.
        for stop in request.stops.iter().map(|stop| stop.trim()) {
            let found = text.leading_special_token(stop).filter(|(_, token)| {
                let is_found_as_text = request.keeps_special_tokens && *token != stop;
                !(is_found_as_text || (request.is_chat() && text.is_inner_mark(token)))
            });
            tokens.extend(found.map(|(id, _)| id));
        }

        let mut seen = BTreeSet::new();
        tokens.retain(|token| seen.insert(*token));
        tokens
    }

    /// An adopted server gets the request as text, and scores a prompt itself.
    fn task(&self, text: Option<&Arc<TextRequest>>) -> Task {
        match text {
            Some(text) if self.prepared.model.digests.is_adopted() => Task::Forward(text.clone()),
            _ if self.prepared.request.scores_prompt() => Task::Score,
            _ => Task::Generate,
        }
    }

    fn work(&self, task: Task, prompt: &ResolvedPrompt, choice: u32, seed: u64) -> Request {
        // An engine has one setting for the prompt and the answer.
        let top_logprobs = self.prepared.sampling.top_logprobs.max(self.prepared.request.prompt_logprobs);
        let admitted = self.admitted.request(&self.prepared.model);
        Request {
            choice,
            task,
            prompt: prompt.ids.clone(),
            images: prompt.images.clone(),
            max_tokens: self.max_tokens(prompt),
            stop_tokens: self.stop_tokens(),
            sampling: Sampling { seed, top_logprobs, ..self.prepared.sampling.clone() }
                .forbidding(&prompt.forbidden_tokens),
            grammar: prompt.grammar.clone(),
            hints: Hints {
                boundaries: prompt.boundaries.clone(),
                is_first_turn: prompt.is_first_turn,
                has_long_question: prompt.has_long_question,
                loop_guard: !self.prepared.request.ignore_eos,
                ..admitted.hints
            },
            ..admitted
        }
    }
}

fn first_source(streams: &[GenerationStream]) -> AnswerSource {
    let source = streams.first().map(|stream| stream.source.clone());
    source.unwrap_or(AnswerSource::Node(NodeId::from_bits(0)))
}
