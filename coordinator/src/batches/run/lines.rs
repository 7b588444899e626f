//! Keeps a job's lines in flight until it has none left or has to stop.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pomona_api::{Backend, LineOptions, LineOutcome, LineResult, RetryCause};
use pomona_batch::{Entry, Index};
use pomona_clocks::settled_s;
use pomona_common::{BatchId, ModelName, limits};
use pomona_decide::{JobError, JobRecord, JobSpec};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::attempt::run_line;
use super::context::{Context, RunError, window_now_s};
use super::gpu_waits::{GpuWaits, LineRefusal};
use super::members::Room;
use super::queue::{Line, Queue};
use super::recorder::Recorder;
use super::schedule::{due_outcome, job_error};
use super::stall::{self, Signs};
use super::versions::Versions;
use super::{recovery, window};
use crate::batches::kept_model::kept_model;
use crate::batches::waiting;
use crate::dispatch::REPLICA_TIMEOUT;

/// Interval at which a job notices new slots, the end of a back-off, a cancellation and its expiry.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// A limit per minute has room again within this time.
const MINUTE_WINDOWS: Duration = Duration::from_mins(2);
/// HTTP status of a prompt that exceeds a context.
const REFUSED_STATUS: u16 = 400;
/// A byte of a request takes about this many times the memory of a byte of a response.
const RESPONSE_WEIGHT_DIVISOR: u64 = 8;

/// The end of one attempt at a line.
struct Attempt {
    line: Line,
    /// Its part of the bytes in flight.
    bytes: u64,
    /// Whether smaller nodes were excluded.
    is_steered: bool,
    /// Whether an engine had it.
    has_started: bool,
    outcome: LineOutcome,
}

pub(super) struct Lines {
    context: Arc<Context>,
    id: BatchId,
    number: u64,
    spec: Arc<JobSpec>,
    input: Arc<Mutex<File>>,
    entries: Vec<Entry>,
    models: Vec<String>,
    /// The versions of those at the load, which all lines of this run have.
    versions: Versions,
    queue: Queue,
    gpu_waits: GpuWaits,
    running: JoinSet<Result<Attempt, RunError>>,
    began: Instant,
    /// The window when the last line was offered.
    window: u32,
    /// Size of the latest response. Vectors are far larger than their texts.
    response_bytes: u64,
    /// Reasons to wait that were logged.
    logged: Vec<RetryCause>,
    /// Progress of each line in flight, by index; 0 until a node has accepted it.
    progress: BTreeMap<u32, Arc<AtomicU64>>,
    /// Time of the latest result, since `began`.
    last_result: Duration,
    /// Message of the latest refusal, unless lines have run since.
    refusal: Option<String>,
    failure: Option<JobError>,
}

impl Lines {
    /// Indexes the input, and queues the lines that no segment has. `None` if segments with outdated vectors were dropped,
    /// which changes the job's record.
    pub(super) async fn load(
        context: &Arc<Context>,
        id: BatchId,
        job: &JobRecord,
    ) -> Result<Option<Self>, RunError> {
        let mut input = context.blobs.open(job.input.as_ref().ok_or(RunError::Outdated)?).await?;
        let mut segments = Vec::new();
        for segment in &job.segments {
            segments.push((segment.blob, context.blobs.open(&segment.blob).await?));
        }
        let (backend, spec) = (context.backend.clone(), job.spec.clone());
        let read = context.pass(move || {
            let index = Index::build(&mut input)?;
            let versions = Versions::current(&backend, &spec, &index.models);
            let (mut done, mut kept, mut outdated) = (BTreeSet::new(), Vec::new(), Vec::new());
            for (blob, mut segment) in segments {
                let lines = pomona_batch::scan(&mut segment)?;
                done.extend(lines.iter().map(|line| line.index));
                if versions.has_outdated(&mut segment, &lines, &index.entries)? {
                    outdated.push(blob);
                } else {
                    kept.push(segment);
                }
            }
            let open = index.order.iter().filter(|line| !done.contains(*line));
            let queue = Queue::new(open.map(|&line| (line, index.entries[line as usize].model)));
            Ok((input, index, queue, versions, kept, outdated))
        });
        let (input, index, queue, versions, kept, outdated) = read.await?;
        if !outdated.is_empty() {
            let lines = recovery::drop_segments(context, (id, job), outdated, kept).await?;
            let batch = id.public(job.spec.dialect);
            tracing::info!(batch, lines, "the model of a batch was updated, so its finished lines run again");
            return Ok(None);
        }
        Ok(Some(Self {
            versions,
            context: context.clone(),
            id,
            number: job.number,
            spec: Arc::new(job.spec.clone()),
            input: Arc::new(Mutex::new(input)),
            entries: index.entries,
            models: index.models,
            queue,
            gpu_waits: GpuWaits::default(),
            running: JoinSet::new(),
            began: Instant::now(),
            window: 0,
            response_bytes: 0,
            logged: Vec::new(),
            progress: BTreeMap::new(),
            last_result: Duration::ZERO,
            refusal: None,
            failure: None,
        }))
    }

    /// Returns the error that fails the whole job, if any. Lines that still run then are cancelled.
    pub(super) async fn send(mut self, recorder: &mut Recorder) -> Result<Option<JobError>, RunError> {
        let mut next_review = Instant::now();
        while !self.should_stop() {
            if Instant::now() >= next_review {
                Box::pin(self.review()).await;
                // After the review, which would take a queued probe for a line that lacks a slot.
                for probe in self.gpu_waits.take_probes(self.began.elapsed()) {
                    self.queue.add(probe);
                }
                next_review = Instant::now() + REVIEW_INTERVAL;
            }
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
        let is_due =
            job.is_none_or(|job| job.status.has_ended() || due_outcome(job, window_now_s()).is_some());
        let is_done = self.queue.is_empty() && self.gpu_waits.is_empty() && self.running.is_empty();
        is_due || self.failure.is_some() || is_done || self.is_outdated()
    }

    fn is_outdated(&self) -> bool {
        Versions::current(&self.context.backend, &self.spec, &self.models).replace(&self.versions)
    }

    /// Starts the next line, if there is one and it is this job's turn.
    fn start_line(&mut self) -> bool {
        let (now, backend) = (self.began.elapsed(), &self.context.backend);
        let Some(line) = self.queue.peek(now) else {
            self.context.with_shares(|shares| shares.withdraw(self.id));
            return false;
        };
        let entry = self.entries[line.index as usize];
        let bytes = weight(entry, self.response_bytes);
        let model_name = self.model_name(line.model);
        let model = pomona_api::find_model(&**backend, &model_name);
        let model = model.ok().map(|(record, _)| record.name);
        let state = backend.replica.known();
        let demand =
            window::demand(&state, &backend.sessions, backend.ingress_stats(), self.spec.owner, model, bytes);
        if demand.window > std::mem::replace(&mut self.window, demand.window) {
            self.queue.resume();
        }
        if self.queue.is_held(now) {
            self.context.with_shares(|shares| shares.withdraw(self.id));
            return false;
        }
        if !self.context.with_shares(|shares| shares.try_start(self.id, demand)) {
            return false;
        }
        self.queue.pop(now);
        let options = self.options(line);
        let is_steered = !options.excluded.is_empty();
        self.progress.insert(line.index, options.progress.clone());
        let has_started = options.has_started.clone();
        let (context, spec, input) = (self.context.clone(), self.spec.clone(), self.input.clone());
        self.running.spawn(async move {
            let body = spawn_blocking(move || entry.read_body(&mut *input.lock())).await??;
            let outcome = run_line(&context.backend, &spec, &model_name, body, options).await;
            Ok(Attempt { line, bytes, is_steered, has_started: has_started.load(Ordering::Relaxed), outcome })
        });
        true
    }

    /// Keeps a line away from the nodes that are known to be too small for it.
    fn options(&self, line: Line) -> LineOptions {
        let mut options = LineOptions { model: self.kept_model(), ..LineOptions::default() };
        if line.min_context > 0
            && let Some((_, room)) = self.room(line.model)
        {
            options.excluded = room.excluded(line.min_context);
        }
        options
    }

    async fn on_attempt(&mut self, attempt: Attempt, recorder: &mut Recorder) -> Result<(), RunError> {
        let (mut line, now) = (attempt.line, self.began.elapsed());
        self.context.with_shares(|shares| shares.release(self.id, attempt.bytes));
        self.progress.remove(&line.index);
        let result = match attempt.outcome {
            LineOutcome::Done(result) => {
                self.queue.on_done(line);
                Some(result)
            }
            LineOutcome::Retry { cause, after, result } => match cause {
                RetryCause::TooSmall(tokens) => self.on_too_small(line, (tokens, attempt.is_steered), result),
                RetryCause::GpuLimit { tokens, is_first, has_ended_engine } => {
                    self.queue.on_done(line);
                    // A GPU may fail at a prompt before its engine has said anything.
                    let has_run = attempt.has_started || has_ended_engine;
                    let refusal = LineRefusal { tokens, is_first, has_run, has_ended_engine };
                    (!self.gpu_waits.keep(line, refusal, now)).then_some(result)
                }
                RetryCause::EngineLost => (!self.queue.on_engine_lost(line, now)).then_some(result),
                RetryCause::Interrupted => (!self.queue.on_interrupted(line, now)).then_some(result),
                RetryCause::ModelNotLoaded if attempt.has_started && !line.on_unloaded() => {
                    self.queue.on_done(line);
                    Some(result)
                }
                RetryCause::Quota
                | RetryCause::Forbidden
                | RetryCause::Overloaded
                | RetryCause::ModelNotLoaded
                | RetryCause::NodeLost => {
                    self.on_refused(line, (cause, after), &result);
                    None
                }
            },
            LineOutcome::KeyInvalid => {
                self.on_invalid_key(line);
                None
            }
        };
        // The line may have met either version, and the job is about to start again.
        if let Some(mut result) = result.filter(|_| !self.is_outdated()) {
            self.versions.stamp(line.model, &mut result);
            self.gpu_waits.on_result(line).into_iter().for_each(|waiting| self.queue.add(waiting));
            self.last_result = now;
            if !self.queue.is_held(now) {
                self.refusal = None;
            }
            self.response_bytes = result.body.len() as u64;
            recorder.add(line.index, result).await?;
        }
        Ok(())
    }

    /// Sets a line aside if a member may hold more of it. Otherwise its error or its cut answer is final.
    fn on_too_small(
        &mut self,
        mut line: Line,
        (tokens, is_steered): (u32, bool),
        result: LineResult,
    ) -> Option<LineResult> {
        let is_answer = result.status != REFUSED_STATUS;
        // An answer that ends no later on a larger node was not cut by its context.
        let is_repeated = is_answer && is_steered && tokens <= line.min_context;
        let is_final = self.room(line.model).is_some_and(|(_, room)| {
            // If no node is smaller, the one that answered had room for more.
            let has_room_everywhere = !room.must_wait(tokens) && room.excluded(tokens).is_empty();
            !room.may_hold(tokens) || (is_answer && has_room_everywhere)
        });
        if is_repeated || is_final {
            self.queue.on_done(line);
            return Some(result);
        }
        line.min_context = tokens;
        self.queue.set_aside(line);
        None
    }

    /// Queues a line again that was refused through no fault of its own.
    fn on_refused(&mut self, line: Line, (cause, after): (RetryCause, Duration), result: &LineResult) {
        let now = self.began.elapsed();
        // Smaller lines, or those of another model, may still be allowed.
        let is_lasting =
            cause == RetryCause::Forbidden || (cause == RetryCause::Quota && after > MINUTE_WINDOWS);
        if is_lasting || line.min_context > 0 {
            self.queue.on_passed_over(line, after, now);
        } else {
            self.queue.on_refused(line, after, now);
        }
        if is_lasting || cause == RetryCause::ModelNotLoaded {
            self.queue.postpone(line.model);
        }
        let reason = error_message(&result.body);
        if !self.logged.contains(&cause) {
            self.logged.push(cause);
            let batch = self.id.public(self.spec.dialect);
            tracing::info!(batch, reason, "lines of a batch wait, and are sent again");
        }
        self.refusal = Some(reason);
    }

    /// Fails the job, unless the endpoint has merely not learned the key yet, or the clock has just jumped.
    fn on_invalid_key(&mut self, line: Line) {
        let state = self.context.replica().known();
        let key = self.spec.owner.key().and_then(|key| state.keys.keys.get(&key));
        if key.is_some_and(|key| key.expires_s.is_none_or(|end_s| settled_s() < end_s)) {
            self.queue.on_refused(line, Duration::ZERO, self.began.elapsed());
        } else {
            let message = "the API key of this batch has expired or was revoked";
            self.failure = Some(job_error("invalid_api_key", message));
        }
    }

    fn kept_model(&self) -> Option<ModelName> {
        kept_model(&self.context.backend, &self.spec)
    }

    /// The name under which one of the job's models is looked up now.
    fn model_name(&self, model: usize) -> String {
        self.kept_model().map_or_else(|| self.models[model].clone(), |kept| kept.to_string())
    }

    /// One of the job's models with its contexts; `None` while it does not exist.
    fn room(&self, model: usize) -> Option<(ModelName, Room)> {
        let (record, _) = pomona_api::find_model(&*self.context.backend, &self.model_name(model)).ok()?;
        let room = self.context.room(self.spec.owner, &record);
        Some((record.name, room))
    }

    /// Queues the lines whose member is back, and notes why the job waits.
    async fn review(&mut self) {
        let mut set_aside = None;
        for model in self.queue.models_set_aside() {
            let Some((name, room)) = self.room(model) else {
                self.queue.restore(model, |_| false);
                continue;
            };
            let shortest = Cell::new(u32::MAX);
            let waiting = self.queue.restore(model, |line| {
                let waits = room.must_wait(line.min_context);
                if waits {
                    shortest.set(shortest.get().min(line.min_context));
                }
                waits
            });
            if waiting > 0 {
                set_aside = room.wait_reason(&name);
                // After a restart, members that are not stopped may be about to connect.
                if !room.has_absent_holder() || self.began.elapsed() >= REPLICA_TIMEOUT {
                    self.context.resume_for(&name, &room, shortest.get()).await;
                    self.context.load_for(self.spec.owner, &name, &room, shortest.get()).await;
                }
            }
        }
        let signs = Signs {
            quiet: self.began.elapsed().saturating_sub(self.last_result),
            is_granted: self.progress.values().any(|count| count.load(Ordering::Relaxed) > 0),
            refusal: self.refusal.clone(),
            set_aside: set_aside.or_else(|| self.gpu_waits.reason()).filter(|_| !self.queue.has_runnable()),
        };
        let reason = stall::reason(signs, || self.evident_reason());
        self.context.backend.job_waits.set(self.number, reason);
    }

    fn evident_reason(&self) -> Option<String> {
        let job = self.context.job(self.id)?;
        waiting::evident_reason(&self.context.backend, &job).or_else(|| {
            // An answer that has lost its node looks for another one for minutes.
            let (name, room) = self.room(0)?;
            let reports = self.context.backend.reports();
            let engines = reports.iter().filter_map(|reported| reported.report.engine.as_ref());
            let mut loaded = engines.filter_map(|engine| engine.models.get(&name));
            let is_idle = loaded.all(|model| model.running == 0 && model.waiting == 0);
            let is_stranded = self.models.len() == 1 && is_idle && room.has_absent_holder();
            is_stranded.then(|| format!("its lines wait for an absent machine that has `{name}`"))
        })
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        self.context.with_shares(|shares| shares.remove(self.id));
        self.context.backend.job_waits.set(self.number, None);
    }
}

/// A line's part of the bytes in flight.
fn weight(entry: Entry, response_bytes: u64) -> u64 {
    let text_bytes = u64::from(entry.length.saturating_sub(entry.image_bytes));
    text_bytes
        + u64::from(entry.image_bytes) / limits::JOB_IMAGE_WEIGHT_DIVISOR
        + response_bytes / RESPONSE_WEIGHT_DIVISOR
}

/// The message of an error in either dialect.
fn error_message(body: &[u8]) -> String {
    let error: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let message = error["error"]["message"].as_str();
    message.unwrap_or("its lines are refused").to_owned()
}
