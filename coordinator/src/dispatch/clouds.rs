//! Answers of clouds, for requests that no machine answers. Nothing is sent before the replicated log has recorded it.
//!
//! One log entry checks approval and ceilings, reserves the highest cost, and records the request. Afterwards the
//! cloud's own count replaces the reservation. An answer is text, so no other target can continue it.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use pomona_api::GenerationStream;
use pomona_clocks::{earliest_s, wall_s};
use pomona_cluster_config::{CloudConfig, CloudKey, CloudModel};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{
    Accounting, AnswerSource, CloudName, Failure, Fallback, FinishReason, ModelName, Money, Prices,
    TextRequest, Usage, limits,
};
use pomona_decide::{AuditRecord, CloudUsage, Command, Reply, Reserved, Spill, SpillId};
use pomona_dispatch::SPILL_TIMEOUT;
use pomona_raft::Replica;
use pomona_upstream::{
    Client, CompletionStream, Piece, Proxy, Rate, Settings, Timeouts, Turn, UpstreamError,
};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use crate::random;

/// Attempts to record the cost of an answer. After that, the whole reservation counts as spent.
const SETTLE_ATTEMPTS: u32 = 4;
const SETTLE_BACKOFF: Duration = Duration::from_secs(3);

/// The clouds that this coordinator is configured for.
pub(crate) struct Clouds {
    replica: Replica,
    known: BTreeMap<CloudName, Cloud>,
}

pub(crate) struct Cloud {
    pub(crate) address: String,
    /// The client, or the reason why there is none.
    pub(crate) client: Result<Client, String>,
    /// Its models, by their names here.
    pub(crate) models: BTreeMap<ModelName, CloudModel>,
}

impl Clouds {
    /// Reads keys and certificates. If one is missing, only requests to its cloud fail: machines answer without it.
    pub(crate) fn open(configured: &BTreeMap<CloudName, CloudConfig>, replica: Replica) -> Self {
        let open = |(name, config): (&CloudName, &CloudConfig)| {
            let client = client(config);
            if let Err(why) = &client {
                tracing::warn!(cloud = %name, why, "cloud is misconfigured, and will not be used");
            }
            let cloud = Cloud { address: config.address.to_string(), client, models: config.models.clone() };
            (name.clone(), cloud)
        };
        Self { known: configured.iter().map(open).collect(), replica }
    }

    pub(crate) fn known(&self) -> &BTreeMap<CloudName, Cloud> {
        &self.known
    }

    /// Asks the clouds of a list in order, until one answers.
    ///
    /// # Errors
    /// [`Failure::NoCloud`] with the reason of each cloud; [`Failure::Overloaded`] when one of them says when to retry,
    /// and none may charge for the request already.
    pub(crate) async fn answer(
        &self,
        list: &Fallback,
        ask: &TextRequest,
    ) -> Result<GenerationStream, Failure> {
        let (deadline, mut reasons, mut asked) = (Instant::now() + SPILL_TIMEOUT, Vec::new(), false);
        let mut soonest: Option<Duration> = None;
        for name in list.clouds() {
            let left = deadline.saturating_duration_since(Instant::now());
            let answer = tokio::time::timeout(left, self.ask(name, ask)).await;
            let not_asked = match answer {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(not_asked)) => not_asked,
                Err(_) => NotAnswered::asked("the deadline passed before it was tried"),
            };
            let NotAnswered { why, was_asked, retry_after } = not_asked;
            soonest = soonest.into_iter().chain(retry_after).min();
            tracing::info!(cloud = %name, request = %ask.request, why, was_asked, "cloud request failed");
            reasons.push(format!("cloud:{name}: {why}"));
            asked |= was_asked;
        }
        let detail = reasons.join("; ");
        Err(match soonest.filter(|_| !asked) {
            // Temporary: the request is held, like one that finds no free machine.
            Some(soonest) => Failure::Overloaded {
                detail,
                retry_after_s: u32::try_from(soonest.as_millis().div_ceil(1000)).unwrap_or(u32::MAX).max(1),
            },
            None => Failure::NoCloud { detail, asked },
        })
    }

    async fn ask(&self, name: &CloudName, ask: &TextRequest) -> Result<GenerationStream, NotAnswered> {
        let not = NotAnswered::not_asked;
        let cloud = self.known.get(name);
        let cloud = cloud.ok_or_else(|| not("it is not configured on this coordinator"))?;
        let client = cloud.client.as_ref();
        let client = client.map_err(|_| {
            not("its configuration is incomplete: see `pomona cloud list` on the coordinator")
        })?;
        let model = cloud.models.get(&ask.model);
        let model = model.ok_or_else(|| not(&format!("it is not configured for `{}`", ask.model)))?;
        let has_budget = |key| self.replica.known().clouds.budgets.contains_key(&key);
        if model.prices.is_none() && ask.key.is_some_and(has_budget) {
            return Err(not("the API key has a cloud budget, but the model has no prices configured"));
        }
        let spill = self.spill(name, cloud, model, ask).map_err(|why| not(&why))?;
        // Checked here first, so that most refusals need no log entry.
        if let Some(why) = self.replica.known().refuses_spill(&spill) {
            return Err(not(&why));
        }
        let turn = client.turn(spill.reserved.tokens);
        let turn = turn.map_err(|error| NotAnswered::from_upstream(&error))?;
        let (sender, events) = mpsc::channel(limits::STREAM_EVENTS);
        let errand = CloudRequest {
            replica: self.replica.clone(),
            prices: model.prices.unwrap_or_default(),
            cloud: name.clone(),
            model: model.name.clone(),
            ask: ask.clone(),
        };
        errand.begin(spill, turn, sender).await?;
        tracing::info!(cloud = %name, request = %ask.request, model = %ask.model, "answered by a cloud");
        // Clouds handle stop strings themselves.
        let (stop_handle, _) = pomona_api::stop_pair();
        Ok(GenerationStream { source: AnswerSource::Cloud(name.clone()), events, stop_handle })
    }

    /// Record that is committed before anything is sent.
    fn spill(
        &self,
        name: &CloudName,
        cloud: &Cloud,
        model: &CloudModel,
        ask: &TextRequest,
    ) -> Result<Spill, String> {
        let (prompt, answer) = (ask.most_prompt_tokens(), u64::from(ask.max_tokens));
        let (state, now_s) = (self.replica.known(), wall_s());
        let approval = state.clouds.approvals.get(name);
        // A budget's month never goes back, so a jump must not advance it. An approval ends on time all the same.
        let at_s =
            if approval.is_some_and(|approval| now_s < approval.until_s) { earliest_s() } else { now_s };
        let reserved = Reserved {
            cloud: name.clone(),
            key: ask.key,
            money: model.prices.unwrap_or_default().cost(prompt, answer),
            tokens: prompt.saturating_add(answer),
            at_s,
        };
        let key = ask.key.and_then(|key| state.keys.keys.get(&key));
        let detail = json!({
            "request": ask.request, "model": ask.model, "there": model.name, "class": ask.class,
            "at_most": { "tokens": reserved.tokens, "money": reserved.money.to_string() },
        });
        Ok(Spill {
            id: SpillId {
                request: ask.request,
                choice: ask.choice,
                attempt: random().map_err(|error| error.to_string())? as u64,
            },
            record: AuditRecord {
                by: key.map_or_else(String::new, |record| record.name.clone()),
                action: "spill".to_owned(),
                subject: format!("{name} {}", cloud.address),
                detail: detail.to_string(),
                at_s: reserved.at_s,
            },
            reserved,
            address: cloud.address.clone(),
            model: ask.model.clone(),
            class: ask.class,
            pools: ask.pools.clone(),
        })
    }
}

/// A cloud that gave no answer, and why.
struct NotAnswered {
    why: String,
    /// Whether the request was sent and may be charged: it is not repeated then.
    was_asked: bool,
    retry_after: Option<Duration>,
}

impl NotAnswered {
    fn from_upstream(error: &UpstreamError) -> Self {
        Self { why: error.to_string(), was_asked: !error.made_nothing(), retry_after: error.retry_after() }
    }

    fn not_asked(why: &str) -> Self {
        Self { why: why.to_owned(), was_asked: false, retry_after: None }
    }

    fn asked(why: &str) -> Self {
        Self { why: why.to_owned(), was_asked: true, retry_after: None }
    }
}

fn client(config: &CloudConfig) -> Result<Client, String> {
    let read =
        |path: &std::path::Path| fs::read(path).map_err(|error| format!("{}: {error}", path.display()));
    let key = match &config.key {
        CloudKey::None => None,
        CloudKey::Variable(name) => {
            Some(std::env::var(name).map_err(|_| format!("{name} is not set where the coordinator runs"))?)
        }
        CloudKey::File(path) => {
            let text = String::from_utf8(read(path)?);
            Some(text.map_err(|_| format!("{} is not valid UTF-8", path.display()))?)
        }
    };
    Client::new(Settings {
        address: config.address.clone(),
        key,
        parallel: config.parallel,
        rate: Rate::new(config.requests_per_minute, config.tokens_per_minute),
        timeouts: Timeouts::Cloud { first_text: config.first_text },
        left_alone: true,
        authorities: config.authorities.as_deref().map(read).transpose()?,
        proxy: Proxy::from_env(),
        max_tokens_field: config.max_tokens_field.clone(),
    })
}

/// One request to a cloud: reserved, sent, relayed and settled. A client that leaves ends the answer, but its cost
/// still counts.
struct CloudRequest {
    replica: Replica,
    prices: Prices,
    cloud: CloudName,
    /// The cloud's name for the model.
    model: String,
    ask: TextRequest,
}

impl CloudRequest {
    /// Starts the request; returns when the answer begins.
    async fn begin(
        self,
        spill: Spill,
        turn: Turn,
        sender: mpsc::Sender<GenerationEvent>,
    ) -> Result<(), NotAnswered> {
        let (started_tx, started_rx) = oneshot::channel();
        #[expect(
            clippy::disallowed_methods,
            reason = "ends with either end of the answer, whose times are bounded, and a bounded number of settlements"
        )]
        tokio::spawn(async move {
            let id = spill.id;
            let took = match self.reserve(spill).await {
                Ok(()) => self.run(turn, started_tx, sender).await,
                Err(reserved) => {
                    let _ = started_tx.send(Err(NotAnswered::not_asked(&reserved.why)));
                    if !reserved.may_be_committed {
                        return;
                    }
                    // Nothing was sent.
                    Some(NO_USAGE)
                }
            };
            match took {
                Some(took) => self.settle(id, took).await,
                None => tracing::warn!(
                    cloud = %self.cloud, request = %id.request,
                    "no usage was reported for a cloud request: charging its full reservation"
                ),
            }
        });
        started_rx.await.unwrap_or_else(|_| Err(NotAnswered::asked("the connection closed mid-response")))
    }

    async fn reserve(&self, spill: Spill) -> Result<(), NotReserved> {
        match self.replica.write(Command::ReserveSpill(Box::new(spill))).await {
            Ok(Reply::Done | Reply::Unchanged) => Ok(()),
            Ok(Reply::Refused(why)) => Err(NotReserved { why, may_be_committed: false }),
            Err(error) => Err(NotReserved {
                why: format!("cloud requests need a quorum of coordinators to reserve their budget: {error}"),
                may_be_committed: true,
            }),
        }
    }

    /// Relays the answer until either end closes. Returns its cost, or `None` if that is unknown.
    async fn run(
        &self,
        turn: Turn,
        started_tx: oneshot::Sender<Result<(), NotAnswered>>,
        sender: mpsc::Sender<GenerationEvent>,
    ) -> Option<CloudUsage> {
        if sender.is_closed() {
            // The client left while the reservation was committed: nothing was sent.
            return Some(NO_USAGE);
        }
        let began = Instant::now();
        let first = async {
            let mut answer = turn.ask(&self.ask, &self.model).await?;
            let piece = answer.next().await?.ok_or(UpstreamError::BrokeOff)?;
            Ok::<_, UpstreamError>((answer, piece))
        };
        let first = tokio::select! {
            first = first => first,
            () = sender.closed() => return None,
        };
        match first {
            Ok((answer, piece)) => {
                let _ = started_tx.send(Ok(()));
                self.pass_on(answer, piece, &sender, began).await
            }
            Err(error) => {
                let took = error.made_nothing().then_some(NO_USAGE);
                let _ = started_tx.send(Err(NotAnswered::from_upstream(&error)));
                took
            }
        }
    }

    async fn pass_on(
        &self,
        mut answer: CompletionStream,
        mut piece: Piece,
        sender: &mpsc::Sender<GenerationEvent>,
        began: Instant,
    ) -> Option<CloudUsage> {
        let first = began.elapsed();
        let mut tokens = 0u64;
        loop {
            let (event, took) = match piece {
                Piece::Text(_) | Piece::Part(_) if tokens >= u64::from(self.ask.max_tokens) => {
                    // The cloud exceeds the requested length, at our cost.
                    let accounting = self.accounting((None, tokens), (first, began.elapsed()));
                    let reason = FinishReason::Length;
                    (GenerationEvent::Finished { reason, accounting }, Some(None))
                }
                Piece::Text(text) => {
                    tokens += 1;
                    (GenerationEvent::Text(text), None)
                }
                Piece::Part(part) => {
                    tokens += 1;
                    (GenerationEvent::Part(part), None)
                }
                Piece::End { reason, usage } => {
                    let usage = usage.and_then(|usage| self.ask.plausible(usage, tokens));
                    let accounting = self.accounting((usage, tokens), (first, began.elapsed()));
                    let took = usage.map(|usage| CloudUsage {
                        money: self.prices.cost(usage.prompt, usage.answer),
                        tokens: usage.sum(),
                    });
                    (GenerationEvent::Finished { reason, accounting }, Some(took))
                }
            };
            // A slow client slows the cloud down, and counts as gone after this time.
            let sent = tokio::time::timeout(limits::IDLE_WRITE_TIMEOUT, sender.send(event)).await;
            if let Some(took) = took {
                return took;
            }
            if !matches!(sent, Ok(Ok(()))) {
                return None;
            }
            // The client bounds the wait for each piece. An answer that outlasts its reservation counts as all of it.
            let next = tokio::select! {
                next = answer.next() => next.and_then(|next| next.ok_or(UpstreamError::BrokeOff)),
                () = sender.closed() => return None,
            };
            piece = match next {
                Ok(next) => next,
                Err(error) => {
                    tracing::warn!(cloud = %self.cloud, %error, "cloud request failed mid-response");
                    let failure = Failure::CloudLost { cloud: self.cloud.clone(), detail: error.to_string() };
                    let _ = sender.try_send(GenerationEvent::Failed(failure));
                    return None;
                }
            };
        }
    }

    /// Accounting of a cloud's answer. No node or engine took part in it.
    fn accounting(
        &self,
        (usage, tokens): (Option<Usage>, u64),
        (first, whole): (Duration, Duration),
    ) -> Accounting {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let count = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
        Accounting {
            prefill_ms: ms(first),
            decode_ms: ms(whole.saturating_sub(first)),
            prompt_tokens: usage.map_or(self.ask.prompt_tokens, |usage| count(usage.prompt)),
            completion_tokens: count(usage.map_or(tokens, |usage| usage.answer)),
            cached_tokens: usage.map_or(0, |usage| count(usage.cached)),
            build: format!("cloud:{}/{}", self.cloud, self.model),
            ..Accounting::default()
        }
    }

    async fn settle(&self, id: SpillId, took: CloudUsage) {
        for _ in 0..SETTLE_ATTEMPTS {
            match self.replica.write(Command::SettleSpill { id, took }).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "not settled yet"),
            }
            tokio::time::sleep(SETTLE_BACKOFF).await;
        }
        tracing::warn!(request = %id.request, "failed to settle a cloud request: charging its full reservation");
    }
}

/// A reservation that failed, or may have failed.
struct NotReserved {
    why: String,
    /// Whether it may have been made all the same.
    may_be_committed: bool,
}

const NO_USAGE: CloudUsage = CloudUsage { money: Money(0), tokens: 0 };
