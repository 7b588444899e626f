//! Keeps a job's lines in flight until it has none left or has to stop.

use std::collections::BTreeSet;
use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use pomona_api::{ErrorReply, LineOutcome, LineResult, PendingCharge, RetryCause};
use pomona_batch::{Entry, Index};
use pomona_clocks::wall_s;
use pomona_common::{BatchId, Failure, RequestId};
use pomona_decide::{JobError, JobRecord, JobSpec};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::context::{Context, RunError};
use super::queue::{Line, Queue};
use super::recorder::Recorder;
use super::schedule::{due_outcome, job_error};
use super::window;

/// Interval at which a job notices new slots, the end of a back-off, a cancellation and its expiry.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A byte of a request takes about this many times the memory of a byte of a response.
const RESPONSE_WEIGHT_DIVISOR: u64 = 8;

/// The end of one attempt at a line.
struct Attempt {
    line: Line,
    /// Its part of the bytes in flight.
    bytes: u64,
    outcome: LineOutcome,
}

pub(super) struct Lines {
    context: Arc<Context>,
    id: BatchId,
    spec: Arc<JobSpec>,
    input: Arc<Mutex<File>>,
    entries: Vec<Entry>,
    models: Vec<String>,
    queue: Queue,
    running: JoinSet<Result<Attempt, RunError>>,
    began: Instant,
    /// The window when the last line was offered.
    window: u32,
    /// Size of the latest response. Vectors are far larger than their texts.
    response_bytes: u64,
    /// Reasons to wait that were logged.
    logged: BTreeSet<&'static str>,
    failure: Option<JobError>,
}

impl Lines {
    /// Indexes the input, and queues the lines that no segment has.
    pub(super) async fn load(context: &Arc<Context>, id: BatchId, job: &JobRecord) -> Result<Self, RunError> {
        let mut input = context
            .blobs
            .open(job.input.as_ref().ok_or(RunError::Outdated)?)
            .await?;
        let mut segments = Vec::new();
        for segment in &job.segments {
            segments.push(context.blobs.open(&segment.blob).await?);
        }
        let read = context.pass(move || {
            let index = Index::build(&mut input)?;
            let mut done = BTreeSet::new();
            for mut segment in segments {
                done.extend(pomona_batch::scan(&mut segment)?.iter().map(|line| line.index));
            }
            let open = index.order.iter().filter(|line| !done.contains(*line));
            let queue = Queue::new(open.map(|&line| (line, index.entries[line as usize].model)));
            Ok((input, index, queue))
        });
        let (input, index, queue) = read.await?;
        Ok(Self {
            context: context.clone(),
            id,
            spec: Arc::new(job.spec.clone()),
            input: Arc::new(Mutex::new(input)),
            entries: index.entries,
            models: index.models,
            queue,
            running: JoinSet::new(),
            began: Instant::now(),
            window: 0,
            response_bytes: 0,
            logged: BTreeSet::new(),
            failure: None,
        })
    }

    /// Returns the error that fails the whole job, if any. Lines that still run then are cancelled.
    pub(super) async fn send(mut self, recorder: &mut Recorder) -> Result<Option<JobError>, RunError> {
        while !self.should_stop() {
            while !recorder.is_full() && self.start_line() {}
            if recorder.is_full() {
                self.context.with_shares(|shares| shares.withdraw(self.id));
            }
            recorder.seal_if_due()?;
            tokio::select! {
                Some(attempt) = self.running.join_next() => self.on_attempt(attempt??, recorder).await?,
                Some(result) = recorder.committed() => result?,
                () = self.context.wait_for_turn(self.id) => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        self.context.with_shares(|shares| shares.withdraw(self.id));
        self.running.abort_all();
        while let Some(attempt) = self.running.join_next().await {
            if let Ok(Ok(attempt)) = attempt {
                self.on_attempt(attempt, recorder).await?;
            }
        }
        Ok(self.failure.take())
    }

    fn should_stop(&self) -> bool {
        let state = self.context.replica().known();
        let job = state.batches.jobs.get(&self.id);
        let is_due = job.is_none_or(|job| job.status.has_ended() || due_outcome(job, wall_s()).is_some());
        is_due || self.failure.is_some() || (self.queue.is_empty() && self.running.is_empty())
    }

    /// Starts the next line, if there is one and it is this job's turn.
    fn start_line(&mut self) -> bool {
        let (now, backend) = (self.began.elapsed(), &self.context.backend);
        let Some(line) = self.queue.peek(now) else {
            self.context.with_shares(|shares| shares.withdraw(self.id));
            return false;
        };
        let entry = self.entries[line.index as usize];
        let bytes = u64::from(entry.length) + self.response_bytes / RESPONSE_WEIGHT_DIVISOR;
        let model = pomona_api::find_model(&**backend, &self.models[line.model]);
        let model = model.ok().map(|(record, _)| record.name);
        let state = backend.replica.known();
        let demand = window::demand(&state, &backend.sessions, self.spec.owner, model, bytes);
        if demand.window > std::mem::replace(&mut self.window, demand.window) {
            self.queue.resume();
        }
        if self.queue.is_held(now) {
            self.context.with_shares(|shares| shares.withdraw(self.id));
            return false;
        }
        if !self
            .context
            .with_shares(|shares| shares.try_start(self.id, demand))
        {
            return false;
        }
        self.queue.pop(now);
        let (context, spec, input) = (self.context.clone(), self.spec.clone(), self.input.clone());
        self.running.spawn(async move {
            let body = spawn_blocking(move || entry.read_body(&mut *input.lock())).await??;
            let outcome = run_line(&context, &spec, body).await;
            Ok(Attempt { line, bytes, outcome })
        });
        true
    }

    async fn on_attempt(&mut self, attempt: Attempt, recorder: &mut Recorder) -> Result<(), RunError> {
        let (line, now) = (attempt.line, self.began.elapsed());
        self.context
            .with_shares(|shares| shares.release(self.id, attempt.bytes));
        let result = match attempt.outcome {
            LineOutcome::Done(result) => {
                self.queue.on_done(line);
                Some(result)
            }
            LineOutcome::Retry { cause, after, result } => match wait_reason(cause) {
                Some(reason) => {
                    self.queue.on_refused(line, after, now);
                    if matches!(cause, RetryCause::ModelNotLoaded) {
                        self.queue.postpone(line.model);
                    }
                    if self.logged.insert(reason) {
                        let batch = self.id.public(self.spec.dialect);
                        tracing::info!(batch, reason, "lines of a batch wait, and are sent again");
                    }
                    None
                }
                None => (!self.queue.on_interrupted(line, now)).then_some(result),
            },
            LineOutcome::KeyInvalid => {
                let message = "the API key of this batch has expired or was revoked";
                self.failure = Some(job_error("invalid_api_key", message));
                None
            }
        };
        if let Some(result) = result {
            self.response_bytes = result.body.len() as u64;
            recorder.add(line.index, result).await?;
        }
        Ok(())
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        self.context.with_shares(|shares| shares.remove(self.id));
    }
}

/// Describes a cause that is retried until the job expires; `None` if the line itself may be at fault.
fn wait_reason(cause: RetryCause) -> Option<&'static str> {
    match cause {
        RetryCause::Quota => Some("the API key has reached a limit"),
        RetryCause::Overloaded => Some("the nodes are at capacity"),
        RetryCause::ModelNotLoaded => Some("the model is not loaded"),
        RetryCause::NodeLost => Some("a node disconnected"),
        RetryCause::Interrupted => None,
    }
}

/// A panic fails the line: it would recur at every restart of the job.
async fn run_line(context: &Context, spec: &JobSpec, body: Vec<u8>) -> LineOutcome {
    let run = pomona_api::run_line(&context.backend, spec.owner.key(), spec.endpoint, body);
    let outcome = AssertUnwindSafe(Box::pin(run)).catch_unwind().await;
    outcome.unwrap_or_else(|_| {
        let detail = "this request caused a panic: see the coordinator's log".into();
        let error = ErrorReply::from(&Failure::Internal { detail });
        LineOutcome::Done(LineResult {
            request: RequestId::from_bits(0),
            status: error.status.as_u16(),
            body: error.body(spec.dialect.into()).to_string().into_bytes(),
            record: None,
            charge: PendingCharge::default(),
        })
    })
}
