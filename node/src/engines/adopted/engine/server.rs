//! One server of another program: whether it runs, and what it answers.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::failure::{Absence, InvalidCode};
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Accounting, Class, Failure, FinishReason, ModelName, TextRequest, Usage};
use pomona_upstream::{Client, Piece, UpstreamError};
use serde_json::{Map, Value};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::load::{Load, Others};
use super::queue::{Job, Slots};
use super::room::{Room, Suspects};
use super::{ServerUpdate, blame};
use crate::engines::adopted::{Adopted, fill, ollama, servers};

/// Interval between checks for a missing server, and of the load of a running one.
const SERVER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Load checks between two checks of its models: some servers scan all models for the list.
const POLLS_PER_MODEL_CHECK: u32 = 5;
/// Checks after which its process is looked up again.
const CHECKS_PER_PID_LOOKUP: u32 = 6;
/// Failed checks in a row after which the server counts as gone: a busy one may be late with its list. A refused
/// connection counts at once.
const MAX_FAILED_CHECKS: u32 = 12;

pub(super) struct Server {
    pub(super) adopted: Adopted,
    /// The folder with `adopted.json`.
    pub(super) folder: PathBuf,
    client: Client,
    pub(super) is_up: bool,
    /// Why it is not up, once that is known.
    pub(super) why_not: Option<String>,
    /// Its process, if the system tells.
    pub(super) pid: Option<u32>,
    /// Requests of its direct clients.
    pub(super) others: Others,
    /// Texts that it has sent.
    pub(super) tokens: u64,
    suspects: Suspects,
    /// The task that watches the server, until this is dropped.
    monitor: Option<AbortHandle>,
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(monitor) = &self.monitor {
            monitor.abort();
        }
    }
}

impl Server {
    pub(super) fn new(adopted: Adopted, folder: &Path, timeouts: ProgressTimeouts) -> Result<Self, String> {
        Ok(Self {
            client: adopted.client(timeouts)?,
            adopted,
            folder: folder.to_owned(),
            is_up: false,
            why_not: None,
            pid: None,
            others: Others::default(),
            tokens: 0,
            suspects: Suspects::default(),
            monitor: None,
        })
    }

    pub(super) fn with_monitor(mut self, monitor: AbortHandle) -> Self {
        self.monitor = Some(monitor);
        self
    }

    pub(super) fn slots(&self) -> Slots {
        Slots {
            all: if self.is_up { self.adopted.slots } else { 0 },
            others: self.others.count(),
            shared_context: self.adopted.context_of_all_slots(),
        }
    }

    pub(super) fn room_for(&self, text: &TextRequest) -> Room {
        if self.suspects.contains(text) { Room::Alone } else { Room::of(text, self.adopted.context) }
    }

    /// Blames only a request that ran alone, and lets another one run alone when it returns. Where slots have their own
    /// contexts, that is not worth a person's wait for an empty server.
    pub(super) fn judge(&mut self, ended: Ended, job: &Job, had_company: bool) -> Ended {
        let is_worth_retry = job.request.class == Class::Batch || self.slots().shared_context.is_some();
        match ended {
            Ended::FailedAlone(error) if had_company && is_worth_retry => {
                self.suspects.add(&job.text);
                Ended::Failed(error)
            }
            Ended::Whole { .. } => {
                self.suspects.clear(&job.text);
                ended
            }
            other => other,
        }
    }

    /// Reports its state and its load until the receiver is gone.
    pub(super) fn monitor(
        &self,
        model: ModelName,
        updates: mpsc::Sender<ServerUpdate>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (client, adopted) = (self.client.clone(), self.adopted.clone());
        async move {
            let (mut missed, mut known, mut load) = (MAX_FAILED_CHECKS, None, Load::default());
            for nth in 0u32.. {
                let state = match check(&client, &adopted).await {
                    Ok(()) => {
                        missed = 0;
                        // The server may have been restarted between two checks.
                        let is_old = known
                            .is_none_or(|pid: Option<u32>| pid.is_some_and(|pid| !pomona_probe::lives(pid)));
                        if is_old || nth % CHECKS_PER_PID_LOOKUP == 0 {
                            let port = client.address().port;
                            let pid = tokio::task::spawn_blocking(move || pomona_probe::listener(port)).await;
                            known = Some(pid.ok().flatten());
                        }
                        Some(Ok(known.flatten()))
                    }
                    Err((why, is_gone)) => {
                        missed = missed.saturating_add(1);
                        let is_over = is_gone || missed >= MAX_FAILED_CHECKS;
                        if is_over {
                            // It comes back as another process.
                            known = None;
                            load.forget();
                        }
                        is_over.then_some(Err(why))
                    }
                };
                if let Some(state) = state
                    && updates.send(ServerUpdate::Server(model.clone(), state)).await.is_err()
                {
                    return;
                }
                for _ in 0..if known.is_some() { POLLS_PER_MODEL_CHECK } else { 1 } {
                    if known.is_some() {
                        let requests = load.poll(&client, &adopted.model).await;
                        if updates.send(ServerUpdate::Load(model.clone(), requests)).await.is_err() {
                            return;
                        }
                    }
                    tokio::time::sleep(SERVER_POLL_INTERVAL).await;
                }
            }
        }
    }

    pub(super) fn answer(
        &self,
        sequence: u64,
        ask: TextRequest,
        updates: mpsc::Sender<ServerUpdate>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (client, adopted) = (self.client.clone(), self.adopted.clone());
        async move {
            let ended = match pomona_api::fill_body(&ask) {
                Some(body) => make_fill(&client, (ask.clone(), body), &adopted, sequence, &updates).await,
                None => make(&client, &ask, &adopted, sequence, &updates).await,
            };
            let ended = match ended {
                Ok(ended) => ended,
                Err(error) if blame::is_of_request(&error, &client, &ask, &adopted.model).await => {
                    Ended::FailedAlone(error)
                }
                Err(error) => Ended::Failed(error),
            };

            // Fails only when the receiver is gone.
            let _ = updates.send(ServerUpdate::Ended(sequence, ended)).await;
        }
    }
}

/// Checks that a server offers its model. Otherwise returns why not, and whether that is certain.
async fn check(client: &Client, adopted: &Adopted) -> Result<(), (String, bool)> {
    let url = &adopted.url;
    let models = servers::models(client).await.map_err(|error| {
        let is_gone = matches!(error, UpstreamError::Unreachable(_));
        (format!("{url}: {error}"), is_gone)
    })?;
    if adopted.model != servers::STARTED_MODEL && !models.contains(&adopted.model) {
        return Err((format!("{url} no longer has `{}`: load it there again", adopted.model), true));
    }
    if servers::is_unhealthy(client).await {
        return Err((format!("{url} answers 503 at /health: see its log, and restart it"), true));
    }
    Ok(())
}

async fn make_fill(
    client: &Client,
    (mut ask, body): (TextRequest, Map<String, Value>),
    adopted: &Adopted,
    sequence: u64,
    updates: &mpsc::Sender<ServerUpdate>,
) -> Result<Ended, UpstreamError> {
    let Some(body) = fill::translate(body, adopted.fill, adopted.context) else {
        return Ok(Ended::CannotFill("its server ignores `suffix`"));
    };
    ask.body = Some(body.to_string().into());
    match make(client, &ask, adopted, sequence, updates).await {
        // llama-server's answer for a model without marks.
        Err(UpstreamError::Refused { status: 501, .. }) => Ok(Ended::CannotFill("its server finds no marks")),
        ended => ended,
    }
}

async fn make(
    client: &Client,
    ask: &TextRequest,
    adopted: &Adopted,
    sequence: u64,
    updates: &mpsc::Sender<ServerUpdate>,
) -> Result<Ended, UpstreamError> {
    if adopted.is_ollama {
        ollama::check_fit(client, ask, &adopted.model, adopted.context).await?;
    }
    let tokens = u64::from(ask.prompt_tokens) + u64::from(ask.max_tokens);
    let mut answer = client.turn(tokens)?.ask(ask, &adopted.model).await?;
    let mut texts = 0u64;
    loop {
        let event = match answer.next().await? {
            Some(Piece::Text(text)) => GenerationEvent::Text(text),
            Some(Piece::Part(part)) => GenerationEvent::Part(part),
            Some(Piece::End { reason, usage }) => {
                let usage = usage.and_then(|usage| ask.plausible(usage, texts));
                return Ok(Ended::Whole { reason, usage });
            }
            None => return Err(UpstreamError::BrokeOff),
        };
        if texts >= u64::from(ask.max_tokens) {
            // The server goes on beyond the requested length.
            let (reason, usage) = (FinishReason::Length, None);
            return Ok(Ended::Whole { reason, usage });
        }
        texts += u64::from(!answer.is_document());
        if updates.send(ServerUpdate::More(sequence, event)).await.is_err() {
            return Err(UpstreamError::BrokeOff);
        }
    }
}

/// How an answer ended.
pub(super) enum Ended {
    Whole {
        reason: FinishReason,
        /// Tokens, if the server counts them.
        usage: Option<Usage>,
    },
    Failed(UpstreamError),
    /// The server has failed at this request, and then answered another one.
    FailedAlone(UpstreamError),
    /// A fill-in-the-middle request was refused for this reason.
    CannotFill(&'static str),
}

impl Ended {
    /// Why the server is gone, if that ended the answer.
    pub(super) fn is_gone(&self) -> Option<String> {
        match self {
            Ended::Failed(error @ UpstreamError::Unreachable(_)) => Some(error.to_string()),
            Ended::Failed(_) | Ended::FailedAlone(_) | Ended::CannotFill(_) | Ended::Whole { .. } => None,
        }
    }

    /// The last event of an answer.
    pub(super) fn event(self, job: &Job, began: Instant, knob_version: u64) -> GenerationEvent {
        match self {
            Ended::Whole { reason, usage } => {
                let accounting = accounting(job, began, usage, knob_version);
                GenerationEvent::Finished { reason, accounting }
            }
            Ended::CannotFill(why) => {
                let text = format!("`{}` cannot fill in the middle: {why}", job.request.model);
                GenerationEvent::Failed(Failure::invalid("suffix", InvalidCode::Unsupported, text))
            }
            Ended::Failed(error) => {
                tracing::warn!(%error, "request to the adopted server failed");
                GenerationEvent::Failed(failure(&error, job))
            }
            // As after a failed step, other machines are asked, and a job's line has a few attempts.
            Ended::FailedAlone(error) => {
                tracing::warn!(%error, "the adopted server fails one request, and answers others");
                let detail = format!("the adopted server fails this request, and answers others: {error}");
                GenerationEvent::Failed(Failure::StepFailed { detail })
            }
        }
    }
}

fn accounting(job: &Job, began: Instant, usage: Option<Usage>, knob_version: u64) -> Accounting {
    let count = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let first = job.first.unwrap_or_else(Instant::now);
    Accounting {
        queue_ms: ms(began.duration_since(job.since)),
        prefill_ms: ms(first.saturating_duration_since(began)),
        decode_ms: ms(first.elapsed()),
        prompt_tokens: usage.map_or(job.text.prompt_tokens, |usage| count(usage.prompt)),
        completion_tokens: usage.map_or(job.texts, |usage| count(usage.answer)),
        cached_tokens: usage.map_or(0, |usage| count(usage.cached)),
        knob_version,
        build: "adopted".into(),
        ..Accounting::default()
    }
}

/// Translates a server's error for the user. What another machine may do better becomes [`Failure::ModelNotLoaded`]:
/// the request is tried elsewhere as long as nothing was sent.
fn failure(error: &UpstreamError, job: &Job) -> Failure {
    let text = format!("the server of this model: {error}");
    match error {
        _ if error.is_context_exceeded() => Failure::invalid("", InvalidCode::ContextLengthExceeded, text),
        UpstreamError::Refused { status: 400 | 413 | 422, .. } | UpstreamError::Filtered => {
            Failure::invalid("", InvalidCode::InvalidValue, text)
        }
        _ => Failure::absent(&job.request.model, Absence::AdoptedServer, text),
    }
}
