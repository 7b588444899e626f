//! Clients that send one load, each on a thread of its own.

use std::io::{BufRead, BufReader};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use parking_lot::{Mutex, MutexGuard};
use pomona_common::policy::cloud::SPILLED_HEADER;
use pomona_common::protocol::trial::TRIAL_VERSION;
use pomona_common::sse;
use pomona_common::{Class, Hints, ModelName, NodeId, Pools};
use pomona_report::acceptance::{Load, Plan, Sample, Shape};
use serde_json::json;

use super::chunk::{Choice, Chunk};
use crate::client::endpoint::Endpoint;

const WORDS: &str = "the old farmer walked through his field and counted every tree before winter came";
/// Pauses between requests beside another class, so that they arrive at different points of its steps.
const PAUSES_MS: [u64; 5] = [310, 130, 470, 70, 230];

/// Dropping it stops the clients.
pub(super) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    endpoint: Endpoint,
    model: ModelName,
    pools: String,
    nodes: Vec<NodeId>,
    shape: Shape,
    load: Load,
    is_candidate: bool,
    began: Instant,
    tally: Mutex<Tally>,
}

#[derive(Default)]
struct Tally {
    /// Requests of the measured class that were begun.
    begun: u32,
    /// Requests of any class that an engine accepted.
    sent: u64,
    samples: Vec<Sample>,
    last_answer: Duration,
    failure: Option<anyhow::Error>,
    is_over: bool,
}

impl Clients {
    pub(super) fn start(endpoint: &Endpoint, plan: &Plan, load: Load, is_candidate: bool) -> Self {
        let shared = Arc::new(Shared {
            endpoint: endpoint.clone(),
            model: plan.model.name.clone(),
            pools: plan.pools.to_string(),
            nodes: plan.machines.iter().map(|machine| machine.id).collect(),
            shape: plan.shape,
            load,
            is_candidate,
            began: Instant::now(),
            tally: Mutex::default(),
        });
        let classes = load.beside.into_iter().chain([load.class]);
        let classes =
            classes.flat_map(|class| std::iter::repeat_n(class, plan.shape.concurrency(class) as usize));
        let spawn = |class| {
            let shared = shared.clone();
            std::thread::spawn(move || shared.keep_asking(class))
        };
        Self { threads: classes.map(spawn).collect(), shared }
    }

    /// One request, which pays for the tokenizer and the engine's first step.
    pub(super) fn warm_up(endpoint: &Endpoint, plan: &Plan) -> Self {
        let mut plan = plan.clone();
        plan.shape.requests = 1;
        Self::start(endpoint, &plan, Load::alone(Class::Interactive), false)
    }

    /// The number of samples so far, or the first failure.
    pub(super) fn answered(&self) -> anyhow::Result<u64> {
        let mut tally = self.shared.tally();
        tally.failure.take().map_or(Ok(tally.samples.len() as u64), Err)
    }

    pub(super) fn have_ended(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }

    /// The samples, the seconds that they took, and the number of all requests.
    pub(super) fn finish(self) -> anyhow::Result<(Vec<Sample>, f64, u64)> {
        self.answered()?;
        let tally = self.shared.tally();
        Ok((tally.samples.clone(), tally.last_answer.as_secs_f64(), tally.sent))
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.tally().is_over = true;
    }
}

impl Shared {
    fn keep_asking(&self, class: Class) {
        let is_measured = class == self.load.class;
        for pause_ms in PAUSES_MS.into_iter().cycle() {
            if is_measured && self.load.beside.is_some() {
                std::thread::sleep(Duration::from_millis(pause_ms));
            }
            if !self.may_begin(is_measured) {
                return;
            }
            let answer = self.ask(class).with_context(|| format!("a request of the {class} class failed"));
            let mut tally = self.tally();
            match answer {
                Ok(sample) if is_measured => {
                    tally.samples.push(sample);
                    tally.last_answer = self.began.elapsed();
                    tally.is_over |= tally.samples.len() == self.shape.requests as usize;
                }
                Err(error) if !tally.is_over => (tally.failure, tally.is_over) = (Some(error), true),
                Ok(_) | Err(_) => {}
            }
        }
    }

    fn may_begin(&self, is_measured: bool) -> bool {
        let mut tally = self.tally();
        tally.begun += u32::from(is_measured);
        !tally.is_over && (!is_measured || tally.begun <= self.shape.requests)
    }

    fn ask(&self, class: Class) -> anyhow::Result<Sample> {
        let words = random_words(self.shape.words(class) as usize)?;
        // The number keeps the prompt out of the prefix cache.
        let prompt = format!("{:06}. Go on: {words}", getrandom::u32()? % 1_000_000);
        // A greedy answer soon repeats itself, and speculation would inflate and scatter its speed.
        let body = json!({
            "model": self.model, "messages": [{ "role": "user", "content": prompt }], "temperature": 1,
            "max_tokens": self.shape.tokens, "ignore_eos": true, "stream": true, "stream_options": { "include_usage": true },
        });
        let nodes = self.nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",");
        // The last two keep this load away from laptops and clouds.
        let headers = [
            ("x-pomona-class", class.as_str()),
            (Hints::NODES_HEADER, &nodes),
            (Pools::HEADER, &self.pools),
            (SPILLED_HEADER, "1"),
        ];

        let began = Instant::now();
        let response = self.endpoint.chat(&body, &headers)?;
        let first_byte_ms = began.elapsed().as_secs_f64() * 1e3;
        self.tally().sent += 1;
        ensure!(
            response.headers().get("x-pomona-class").is_some_and(|served| served == class.as_str()),
            "the API key sets another class; use one without --class"
        );
        let mut first_token_ms = None;
        // By lines, not by `chat_events`: a heartbeat lets the measurement end.
        for line in BufReader::new(response.into_body().into_reader()).lines() {
            let (line, now_ms) = (line?, began.elapsed().as_secs_f64() * 1e3);
            ensure!(!self.tally().is_over, "the measurement is over");
            let data = sse::data(&line);
            let Some(event) = data.and_then(|data| serde_json::from_str::<Chunk>(data).ok()) else {
                continue;
            };
            if let Some(error) = event.error {
                bail!(error.message);
            }
            if event.choices.first().is_some_and(Choice::has_token) {
                first_token_ms.get_or_insert(now_ms);
            }
            if let Some((usage, first_token_ms)) = event.usage.zip(first_token_ms) {
                let accounting = event.pomona.first().copied().unwrap_or_default();
                let node = accounting.node.context("its answer names no node")?;
                ensure!(self.nodes.contains(&node), "a machine outside the run answered it");
                let was_on_trial = accounting.knob_version == Some(TRIAL_VERSION);
                ensure!(was_on_trial == self.is_candidate, "it was answered under other knobs");
                return Ok(Sample {
                    first_byte_ms,
                    first_token_ms,
                    end_ms: now_ms,
                    tokens: usage.completion_tokens,
                    node,
                });
            }
        }
        bail!("its response was interrupted")
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }
}

/// Words in random order, so that n-gram lookup finds no long match in them.
fn random_words(count: usize) -> anyhow::Result<String> {
    let words: Vec<&str> = WORDS.split(' ').collect();
    let mut picks = vec![0_u8; count];
    getrandom::fill(&mut picks)?;
    let word = |pick: u8| words[usize::from(pick) % words.len()];
    Ok(picks.into_iter().map(word).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn prompts_repeat_no_long_phrase() {
        let text = random_words(200).unwrap();
        let words: Vec<&str> = text.split(' ').collect();
        let phrases: BTreeSet<&[&str]> = words.windows(12).collect();
        assert_eq!((words.len(), phrases.len()), (200, 189));
    }
}
