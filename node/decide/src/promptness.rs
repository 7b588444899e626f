//! Decides whether interactive requests at a person's own machine are late because it is slowed down, and would be
//! sooner elsewhere. A laptop without a fan prefills at two thirds of its speed once it is warm, and a build takes its
//! share of any machine. At its usual speed a machine keeps its person's requests, however long the prompt is.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::machine::report::{MachineReport, Thermal};
use pomona_common::protocol::engine::PromptStep;
use pomona_common::{Accounting, Class, ModelName, NodeId, Request, Slo, limits};

use pomona_routing::affinity::{Affinity, PrefixHashes};
use pomona_routing::recent_samples::RecentSamples;

/// Shorter prompts mostly show fixed costs and the wait for a running step, not the time per token.
const LONG_PROMPT_TOKENS: u32 = 512;
/// Time for which the answers of other nodes count.
const REMOTE_SAMPLE_TTL: Duration = Duration::from_hours(4);
/// Steps of a kind that are remembered, and how many of them are needed to tell the usual time.
const MAX_STEP_SAMPLES: usize = 32;
const MIN_STEP_SAMPLES: usize = 4;
/// Steps that tell the slowdown of a known cause: a single one may have shared the engine.
const MIN_STRAINED_STEPS: usize = 2;
/// Time for which a measured slowdown counts; then the machine is tried again.
const SLOWDOWN_TTL: Duration = Duration::from_mins(5);
/// The same for builds: the next one costs about as much, but one in the afternoon may be another one.
const BUILD_SLOWDOWN_TTL: Duration = Duration::from_hours(1);
/// Slowdowns below this factor are within the usual spread.
const MIN_SLOWDOWN: f64 = 1.15;
/// Longest delay of what a machine reports of itself: it looks for builds every ten seconds.
const MAX_PROBE_LAG: Duration = Duration::from_secs(12);
/// Time without a reading after which a probe is taken to hang.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Share of the promised time to first token that a slowdown may add: the rest is for queueing and for the first token
/// itself.
const TTFT_SLOWDOWN_SHARE: f64 = 0.9;
/// Shorter steps mostly show the fixed cost of a step, not the time per token.
const LONG_STEP: u32 = 128;
/// Answers of other nodes that are needed to tell their speed: a single one may have waited.
const MIN_REMOTE_ANSWERS: usize = 2;

/// Known causes that slow an engine down, from the machine's report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Strain {
    /// Its chip is warm: it may throttle.
    pub is_warm: bool,
    /// A build or an indexer is at work.
    pub builds: bool,
}

impl Strain {
    pub fn of(machine: &MachineReport) -> Self {
        let thermal = machine.thermal.value();
        Self {
            is_warm: thermal.is_some_and(|thermal| thermal >= Thermal::Fair),
            builds: machine.conditions.activity.indexing.value() == Some(true),
        }
    }

    /// Each of two causes alone.
    fn parts(self) -> Vec<Self> {
        let alone = [Self { builds: false, ..self }, Self { is_warm: false, ..self }];
        let is_both = self.is_warm && self.builds;
        alone.into_iter().filter(|_| is_both).collect()
    }

    /// The slowdown that the latest steps show. Without a known cause all of them have to be slow: among thousands of
    /// steps, other work delays three of four by chance.
    fn slowdown(self, steps: &RecentSamples, now: Duration) -> Option<f64> {
        if self == Self::default() {
            steps.smallest_of_all(self.lasts(), now)
        } else {
            steps.middle(MIN_STRAINED_STEPS, self.lasts(), now)
        }
    }

    /// How long a slowdown counts: the next build costs the same, but a warm chip may not throttle yet, or no more.
    fn lasts(self) -> Duration {
        if self.builds && !self.is_warm { BUILD_SLOWDOWN_TTL } else { SLOWDOWN_TTL }
    }
}

/// Steps with a similar time per token: powers of two of the computed tokens, and quarters of one of the tokens
/// attended to. Within these, steps of a small model, which spends half its time on attention, differ by a tenth.
type Kind = (u32, u32);

/// How a model's prompts are computed here.
#[derive(Debug, Clone, Default)]
struct LocalTimings {
    /// Milliseconds for each token of the latest steps of each kind, while nothing was known to slow them.
    calm: BTreeMap<Kind, VecDeque<(Duration, f64)>>,
    /// Slowdown factors of the latest steps, under each strain.
    slower: BTreeMap<Strain, RecentSamples>,
}

impl LocalTimings {
    /// The lower quartile: slower steps were slowed down by something.
    fn usual_of(&self, kind: Kind) -> Option<f64> {
        let mut all: Vec<f64> = self.calm.get(&kind)?.iter().map(|(_, took)| *took).collect();
        let quarter = all.len() / 4;
        (all.len() >= MIN_STEP_SAMPLES).then(|| *all.select_nth_unstable_by(quarter, f64::total_cmp).1)
    }

    /// The median over all kinds.
    fn usual(&self) -> Option<f64> {
        let mut all: Vec<f64> = self.calm.keys().filter_map(|kind| self.usual_of(*kind)).collect();
        all.sort_by(f64::total_cmp);
        all.get(all.len() / 2).copied()
    }

    /// Slowdown factor under a strain. If only one of two causes is known, it is at least that one's.
    fn slower(&self, strain: Strain, now: Duration) -> Option<f64> {
        let of = |strain: Strain| strain.slowdown(self.slower.get(&strain)?, now);
        let parts = strain.parts().into_iter().filter_map(of);
        of(strain).or_else(|| parts.max_by(f64::total_cmp))
    }

    /// Forgets steps from that time on: the strain may have changed already.
    fn forget_since(&mut self, strain: Strain, since: Duration) {
        if let Some(slower) = self.slower.get_mut(&strain) {
            slower.forget_since(since);
        }
        if strain == Strain::default() {
            let calm = self.calm.values_mut();
            calm.for_each(|calm| calm.retain(|(at, _)| *at < since));
        }
    }

    fn note(&mut self, step: &PromptStep, strain: Strain, now: Duration) {
        let context = (4.0 * (step.context.max(1) as f64).log2()) as u32;
        let kind = (step.tokens.ilog2(), context);
        let took = step.took_us as f64 / 1e3 / f64::from(step.tokens);
        if strain == Strain::default() {
            let calm = self.calm.entry(kind).or_default();
            if calm.len() == MAX_STEP_SAMPLES {
                calm.pop_front();
            }
            calm.push_back((now, took));
        }
        if let Some(usual) = self.usual_of(kind) {
            self.slower.entry(strain).or_default().note(took / usual, now);
        }
    }
}

/// See the module's documentation. Times are of one clock.
#[derive(Debug)]
pub struct Promptness {
    me: NodeId,
    /// What the machine reported last, and when.
    strain: Strain,
    read: Option<Duration>,
    here: BTreeMap<ModelName, LocalTimings>,
    /// Milliseconds to the first token per computed prompt token.
    elsewhere: BTreeMap<ModelName, RecentSamples>,
    /// Which nodes have prefixes of prompts cached.
    affinity: Affinity,
}

impl Promptness {
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            strain: Strain::default(),
            read: None,
            here: BTreeMap::new(),
            elsewhere: BTreeMap::new(),
            affinity: Affinity::default(),
        }
    }

    /// The machine was read. Its reports are late, so steps from just before a change do not count.
    pub fn note_strain(&mut self, strain: Strain, now: Duration) {
        let before = std::mem::replace(&mut self.strain, strain);
        if before != strain && self.read.is_some() {
            let since = now.saturating_sub(MAX_PROBE_LAG);
            self.here.values_mut().for_each(|here| here.forget_since(before, since));
        }
        self.read = Some(now);
    }

    /// The engine here has computed a person's prompt, or a part of it.
    pub fn note_step(&mut self, step: &PromptStep, now: Duration) {
        if self.is_read(now) && step.tokens >= LONG_STEP && step.took_us > 0 {
            let here = of_model(&mut self.here, &step.model);
            here.note(step, self.strain, now);
        }
    }

    /// An answer has ended that this node asked for or generated.
    pub fn note_answer(&mut self, request: &Request, accounting: &Accounting, now: Duration) {
        let Some(node) = accounting.node else {
            return;
        };
        self.affinity.note(&PrefixHashes::of(request), node, now);
        let ttft_ms = accounting.queue_ms + accounting.prefill_ms;
        let uncached = long_prompt(request, accounting).filter(|_| node != self.me);
        if let Some(uncached) = uncached.filter(|_| ttft_ms.is_finite() && ttft_ms > 0.0) {
            let elsewhere = of_model(&mut self.elsewhere, &request.model);
            elsewhere.note(ttft_ms / f64::from(uncached), now);
        }
    }

    /// Whether the slowdown alone makes the first token late here, and other nodes would be sooner as far as is known.
    /// `waited` is the age of the request, which is only now sent elsewhere. Unknown nodes count as fast as this
    /// machine usually is.
    pub fn is_late(&self, (request, waited): (&Request, Duration), slo: &Slo, now: Duration) -> bool {
        let here = self.here.get(&request.model).filter(|_| self.is_read(now));
        let slower = here.and_then(|here| here.slower(self.strain, now));
        let Some(slower) = slower.filter(|slower| *slower >= MIN_SLOWDOWN) else {
            return false;
        };
        let Some(usual) = here.and_then(LocalTimings::usual) else {
            return false;
        };
        let uncached = self.uncached(request, now);
        let usual_ms = usual * f64::from(uncached.here);
        let takes_ms = usual_ms * slower;
        let elsewhere = self.elsewhere.get(&request.model);
        let there = elsewhere.and_then(|latest| latest.middle(MIN_REMOTE_ANSWERS, REMOTE_SAMPLE_TTL, now));
        let there_ms = there.unwrap_or(usual) * f64::from(uncached.elsewhere);
        let is_sooner = there_ms < takes_ms - waited.as_secs_f64() * 1e3;
        let target_ms = f64::from(slo.ttft_ms);
        target_ms > 0.0 && takes_ms - usual_ms > TTFT_SLOWDOWN_SHARE * target_ms && is_sooner
    }

    /// Forgets how fast a model is here: its contents may be others now.
    pub fn forget(&mut self, model: &ModelName) {
        self.here.remove(model);
    }

    /// Whether it is known what slows the machine down now.
    fn is_read(&self, now: Duration) -> bool {
        self.read.is_some_and(|read| now.saturating_sub(read) < PROBE_TIMEOUT)
    }

    fn uncached(&self, request: &Request, now: Duration) -> Uncached {
        let warm = self.affinity.warm(&PrefixHashes::of(request), now);
        let tokens = u32::try_from(request.prompt.len()).unwrap_or(u32::MAX);
        let elsewhere = warm.iter().filter(|(node, _)| **node != self.me);
        let most = elsewhere.map(|(_, warm)| warm.tokens).max().unwrap_or(0);
        let own = warm.get(&self.me).map_or(0, |warm| warm.tokens);
        Uncached { here: tokens.saturating_sub(own), elsewhere: tokens.saturating_sub(most) }
    }
}

/// Prompt tokens to compute: by the engine here, and by the other node with the longest cached prefix.
struct Uncached {
    here: u32,
    elsewhere: u32,
}

/// The entry of a model, for at most as many models as a node may hold.
fn of_model<'a, T: Default>(known: &'a mut BTreeMap<ModelName, T>, model: &ModelName) -> &'a mut T {
    if known.len() >= limits::MODELS && !known.contains_key(model) {
        known.pop_first();
    }
    known.entry(model.clone()).or_default()
}

/// Computed prompt tokens of an interactive request, if there are enough for a sample. A new image spoils it: only the
/// node that got the image would look slow.
fn long_prompt(request: &Request, accounting: &Accounting) -> Option<u32> {
    let uncached = accounting.prompt_tokens.saturating_sub(accounting.cached_tokens);
    let is_text = !request.computes_images(accounting.cached_tokens);
    (request.class == Class::Interactive && is_text && uncached >= LONG_PROMPT_TOKENS).then_some(uncached)
}

#[cfg(test)]
mod tests;
