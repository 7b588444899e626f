//! A proxy that speaks the engine's protocol with the node, and HTTP with servers of other programs. It limits their
//! parallel requests by the same knobs as `pomona-engine`. A server finishes what it has begun, so shedding batch work
//! only keeps it from beginning, and takes it back from the queue.

mod blame;
mod load;
mod queue;
mod reported;
mod room;
mod server;

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::future::LocalBoxFuture;
use pomona_common::lasting::EndOnPanic;
use pomona_common::machine::report::ClassReport;
use pomona_common::policy::callers::DISPLACED;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent, EngineReadings, EngineSettings};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, Failure, FinishReason, ModelName, Request, TextRequest, Turnover};
use pomona_wire::WireError;
use tokio::io::{AsyncWriteExt, BufReader, Stdout};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::engines::adopted::Adopted;
use crate::engines::read_frame;
use load::Others;
use queue::{Job, Queue, TakenSlot};
use server::{Ended, Server};

/// Capacity of the queues of commands and events.
const QUEUE_CAPACITY: usize = 4096;

/// A message from a task that streams an answer or monitors a server.
enum ServerUpdate {
    /// More of an answer.
    More(u64, GenerationEvent),
    /// An answer is over.
    Ended(u64, Ended),
    /// Whether a server is there, and its process.
    Server(ModelName, Result<Option<u32>, String>),
    /// Requests for a model at its server, from all clients, if the server tells.
    Load(ModelName, Option<u64>),
}

/// An answer being made.
struct Running {
    job: Job,
    began: Instant,
    task: AbortHandle,
    /// Whether its server has had another request meanwhile, also one of a direct client.
    had_company: bool,
}

struct Adapter {
    settings: EngineSettings,
    timeouts: ProgressTimeouts,
    servers: BTreeMap<ModelName, Server>,
    queue: Queue,
    /// Turnover of each class at each server, since `began`.
    turnover: BTreeMap<(ModelName, Class), Turnover>,
    began: Instant,
    running: BTreeMap<u64, Running>,
    classes: BTreeMap<Class, ClassReport>,
    updates: mpsc::Sender<ServerUpdate>,
    /// Tasks that stream answers and monitor servers.
    tasks: JoinSet<()>,
    progress: u64,
    /// The server process that was reported last.
    server_pid: Option<u32>,
    output: Stdout,
}

/// Runs until the input ends.
///
/// # Errors
/// The pipes fail.
pub fn run(timeouts: ProgressTimeouts) -> LocalBoxFuture<'static, Result<(), WireError>> {
    // Boxed for the same reason as `Node::start`.
    Box::pin(serve(timeouts))
}

async fn serve(timeouts: ProgressTimeouts) -> Result<(), WireError> {
    let (sender, mut commands) = mpsc::channel::<EngineCommand>(QUEUE_CAPACITY);
    let mut readers = JoinSet::new();
    readers.spawn(async move {
        let _lasting = EndOnPanic;
        let mut input = BufReader::new(tokio::io::stdin());
        while let Ok(Some(command)) = read_frame(&mut input).await {
            if sender.send(command).await.is_err() {
                return;
            }
        }
    });
    let (updates, mut incoming) = mpsc::channel(QUEUE_CAPACITY);
    let mut adapter = Adapter {
        settings: EngineSettings::default(),
        timeouts,
        servers: BTreeMap::new(),
        queue: Queue::default(),
        turnover: Default::default(),
        began: Instant::now(),
        running: BTreeMap::new(),
        classes: BTreeMap::new(),
        updates,
        tasks: JoinSet::new(),
        progress: 0,
        server_pid: None,
        output: tokio::io::stdout(),
    };
    adapter.send(&EngineEvent::Ready(reported::build())).await?;
    loop {
        tokio::select! {
            command = commands.recv() => match command {
                Some(command) => adapter.handle_command(command).await?,
                None => return Ok(()),
            },
            Some(update) = incoming.recv() => adapter.on_update(update).await?,
            Some(_) = adapter.tasks.join_next(), if !adapter.tasks.is_empty() => {}
        }
        adapter.start_queued();
    }
}

impl Adapter {
    async fn refuse_tokens(&mut self, sequence: u64, request: Request) -> Result<(), WireError> {
        let failure =
            Failure::not_loaded(&request.model, "this node uses an adopted server, which accepts only text");
        self.send_event(sequence, GenerationEvent::Failed(failure)).await
    }

    async fn handle_command(&mut self, command: EngineCommand) -> Result<(), WireError> {
        match command {
            EngineCommand::Load { model, folder, .. } => self.load(model, &folder).await,
            EngineCommand::Unload(model) => {
                self.servers.remove(&model);
                self.end_all_of(&model, "it was released").await?;
                self.send(&EngineEvent::Unloaded(model)).await?;
                self.report_server_pid().await
            }
            EngineCommand::Start { sequence, request } => match request.task.text().cloned() {
                Some(text) => self.take(sequence, *request, text).await,
                // The sender has the tokenizer of another model.
                None => self.refuse_tokens(sequence, *request).await,
            },
            EngineCommand::Cancel { sequence } => self.cancel(sequence).await,
            // Servers cannot be slowed down, so under a pace they get fewer requests at once.
            EngineCommand::Configure(settings) => {
                self.settings = *settings;
                Ok(())
            }
            // Servers manage their own memory and cache.
            EngineCommand::FetchKv { .. }
            | EngineCommand::ServeKv { .. }
            | EngineCommand::Reserve { .. }
            | EngineCommand::FetchStages { .. } => Ok(()),
            EngineCommand::Report => self.send_report().await,
        }
    }

    async fn send_report(&mut self) -> Result<(), WireError> {
        // The proxy is alive whatever its servers do, which have timeouts of their own.
        self.progress += 1;
        self.rescan_folders().await?;
        self.refuse_what_waited_too_long().await?;
        let readings =
            EngineReadings { report: self.report(), progress: self.progress, ..EngineReadings::default() };
        self.send(&EngineEvent::Report(Box::new(readings))).await
    }

    async fn cancel(&mut self, sequence: u64) -> Result<(), WireError> {
        self.queue.remove(sequence);
        let Some(Running { job, began, task, .. }) = self.running.remove(&sequence) else {
            return Ok(());
        };
        task.abort();
        self.class(job.request.class).cancelled += 1;
        let (reason, usage) = (FinishReason::Cancelled, None);
        let event = Ended::Whole { reason, usage }.event(&job, began, self.settings.knobs.version);
        self.send_event(sequence, event).await
    }

    /// Starts to watch a model's server. Called again, reports its state.
    async fn load(&mut self, model: ModelName, folder: &str) -> Result<(), WireError> {
        let adopted = match Adopted::read(Path::new(folder)) {
            Some(Ok(adopted)) => adopted,
            Some(Err(error)) => return self.not_loaded(model, error.to_string()).await,
            None => {
                let why = "an adopted server has the GPU: see `pomona engine show`";
                return self.not_loaded(model, why.to_owned()).await;
            }
        };
        if let Some(server) = self.servers.get(&model) {
            return match server.why_not.clone() {
                Some(why) => self.not_loaded(model, why).await,
                None => Ok(()),
            };
        }
        match Server::new(adopted, Path::new(folder), self.timeouts) {
            Ok(server) => {
                let monitor = server.monitor(model.clone(), self.updates.clone());
                let monitor = self.tasks.spawn(async move {
                    let _lasting = EndOnPanic;
                    monitor.await;
                });
                self.servers.insert(model, server.with_monitor(monitor));
                Ok(())
            }
            Err(why) => self.not_loaded(model, why).await,
        }
    }

    async fn not_loaded(&mut self, model: ModelName, reason: String) -> Result<(), WireError> {
        self.send(&EngineEvent::LoadFailed { model, reason }).await
    }

    async fn take(&mut self, sequence: u64, request: Request, text: TextRequest) -> Result<(), WireError> {
        let server = self.servers.get(&request.model).filter(|server| server.is_up);
        let Some(room) = server.map(|server| server.room_for(&text)) else {
            let failure = Failure::not_loaded(&request.model, "its server does not answer");
            return self.send_event(sequence, GenerationEvent::Failed(failure)).await;
        };

        let slo = *self.settings.slos.class(request.class);
        if self.queue.ahead_of(&request) >= slo.queue {
            let retry_after_s = self.comes_in(&request, 1);
            let refusal = |detail: &str| {
                GenerationEvent::Failed(Failure::Overloaded { detail: detail.into(), retry_after_s })
            };
            let Some(displaced) = self.queue.displace_for(&request) else {
                return self.send_event(sequence, refusal("the queue for the server is full")).await;
            };
            self.send_event(displaced, refusal(DISPLACED)).await?;
        }

        let wait = slo.queue_bound().wait;
        self.queue
            .push(sequence, Job { wait, request, text, room, since: Instant::now(), first: None, texts: 0 });
        self.send_event(sequence, GenerationEvent::Granted).await
    }

    /// Starts what has a slot, the most urgent class first.
    fn start_queued(&mut self) {
        loop {
            let running: Vec<_> = self.running.values().map(|one| TakenSlot::of(&one.job)).collect();
            let servers = &self.servers;
            let slots = |model: &ModelName| servers.get(model).map_or_default(Server::slots);
            let knobs =
                self.settings.knobs.entered(self.settings.batch_pace, self.settings.is_short_of_memory);
            let Some((sequence, job)) = self.queue.next(&knobs, &running, slots) else {
                return;
            };
            let queue = (job.request.model.clone(), job.request.class);
            self.turnover.entry(queue).or_default().left(self.began.elapsed());
            let Some(server) = self.servers.get(&job.request.model) else {
                continue;
            };
            let answer = server.answer(sequence, job.text.clone(), self.updates.clone());
            let (task, model) = (self.tasks.spawn(answer), job.request.model.clone());
            self.running.insert(sequence, Running { task, began: Instant::now(), job, had_company: false });
            self.note_company(&model);
        }
    }

    fn note_company(&mut self, model: &ModelName) {
        let others = self.servers.get(model).map_or(0, |server| server.others.count());
        let is_shared = self.count(|request| request.model == *model) + others > 1;
        for running in self.running.values_mut().filter(|running| running.job.request.model == *model) {
            running.had_company |= is_shared;
        }
    }

    async fn on_update(&mut self, update: ServerUpdate) -> Result<(), WireError> {
        match update {
            ServerUpdate::More(sequence, event) => {
                let Some(running) = self.running.get_mut(&sequence) else {
                    return Ok(());
                };
                let first = running.job.first.get_or_insert_with(Instant::now);
                let waited = first.duration_since(running.job.since);
                running.job.texts += 1;
                let (class, model) = (running.job.request.class, running.job.request.model.clone());
                let is_first = running.job.texts == 1;
                let counted = self.class(class);
                counted.tokens += 1;
                if is_first {
                    counted.ttft_ms.record(waited.as_secs_f64() * 1e3);
                }
                if let Some(server) = self.servers.get_mut(&model) {
                    server.tokens += 1;
                }
                self.send_event(sequence, event).await
            }
            ServerUpdate::Ended(sequence, ended) => {
                let Some(running) = self.running.remove(&sequence) else {
                    return Ok(());
                };
                let class = running.job.request.class;
                if matches!(ended, Ended::Whole { .. }) {
                    self.class(class).finished += 1;
                }
                let ended = match self.servers.get_mut(&running.job.request.model) {
                    Some(server) => server.judge(ended, &running.job, running.had_company),
                    None => ended,
                };
                let gone = ended.is_gone();
                let event = ended.event(&running.job, running.began, self.settings.knobs.version);
                self.send_event(sequence, event).await?;
                match gone {
                    Some(why) => self.on_server(running.job.request.model, Err(why)).await,
                    None => Ok(()),
                }
            }
            ServerUpdate::Server(model, state) => self.on_server(model, state).await,
            ServerUpdate::Load(model, load) => {
                let ours = self.count(|request| request.model == model);
                if let Some(server) = self.servers.get_mut(&model) {
                    server.others.note(load, ours);
                }
                self.note_company(&model);
                Ok(())
            }
        }
    }

    /// Handles a server that came or went. Its unanswered requests go elsewhere.
    async fn on_server(
        &mut self,
        model: ModelName,
        state: Result<Option<u32>, String>,
    ) -> Result<(), WireError> {
        let Some(server) = self.servers.get_mut(&model) else {
            return Ok(());
        };
        let was_up = std::mem::replace(&mut server.is_up, state.is_ok());
        if !server.is_up {
            server.others = Others::default();
        }
        match state {
            Ok(pid) => {
                server.why_not = None;
                server.pid = pid;
                self.report_server_pid().await?;
                if was_up {
                    return Ok(());
                }
                self.send(&EngineEvent::Loaded { model }).await
            }
            Err(why) => {
                let is_changed = server.why_not.as_ref() != Some(&why);
                server.why_not = Some(why.clone());
                if was_up {
                    self.end_all_of(&model, "its server is gone").await?;
                    // While the model still counts as loaded, so that it is blamed for its server's end.
                    self.report_server_pid().await?;
                    self.send(&EngineEvent::Unloaded(model.clone())).await?;
                }
                if is_changed { self.not_loaded(model, why).await } else { Ok(()) }
            }
        }
    }

    /// Reports the process to watch: of several servers, the first one's.
    async fn report_server_pid(&mut self) -> Result<(), WireError> {
        let up = self.servers.values().filter(|server| server.is_up);
        let pid = up.filter_map(|server| server.pid).next();
        if std::mem::replace(&mut self.server_pid, pid) == pid {
            return Ok(());
        }
        self.send(&EngineEvent::Serves(pid)).await
    }

    /// Applies changes of adopted models: other slots, keys or addresses.
    async fn rescan_folders(&mut self) -> Result<(), WireError> {
        let changed = |(model, server): (&ModelName, &Server)| {
            let adopted = Adopted::read(&server.folder)?.ok()?;
            (adopted != server.adopted).then(|| (model.clone(), adopted))
        };
        let changed: Vec<(ModelName, Adopted)> = self.servers.iter().filter_map(changed).collect();
        for (model, adopted) in changed {
            let Some(server) = self.servers.get_mut(&model) else {
                continue;
            };
            let is_same = (&adopted.url, &adopted.model) == (&server.adopted.url, &server.adopted.model);
            // Keys are read again: the file may be another one, or have another key.
            if is_same && adopted.key_file.is_none() && server.adopted.key_file.is_none() {
                server.adopted = adopted;
                continue;
            }
            let (folder, was_up) = (server.folder.clone(), server.is_up);
            self.servers.remove(&model);
            self.end_all_of(&model, "it was adopted again").await?;
            if was_up {
                self.send(&EngineEvent::Unloaded(model.clone())).await?;
            }
            self.load(model, &folder.to_string_lossy()).await?;
        }
        self.report_server_pid().await
    }

    /// As the scheduler of `pomona-engine` has it.
    async fn refuse_what_waited_too_long(&mut self) -> Result<(), WireError> {
        let is_over = |job: &Job| job.since.elapsed() > job.wait;
        for (sequence, request) in self.queue.remove_all(is_over) {
            let is_like = |one: &Request| (&one.model, one.class) == (&request.model, request.class);
            let waiting = self.queue.count(is_like) as usize;
            let failure = Failure::Overloaded {
                detail: "no slot of the adopted server became free in time".into(),
                retry_after_s: self.comes_in(&request, waiting + 1),
            };
            self.send_event(sequence, GenerationEvent::Failed(failure)).await?;
        }
        Ok(())
    }

    /// Seconds until `places` requests like this one have left the queue, at the recent turnover.
    fn comes_in(&self, request: &Request, places: usize) -> u32 {
        let turnover = self.turnover.get(&(request.model.clone(), request.class));
        let unknown = Turnover::default();
        turnover.unwrap_or(&unknown).seconds_for(places, self.began.elapsed())
    }

    async fn end_all_of(&mut self, model: &ModelName, detail: &str) -> Result<(), WireError> {
        let is_its = |job: &Job| job.request.model == *model;
        let ended = self.queue.remove_all(is_its).into_iter();
        let mut ended: Vec<u64> = ended.map(|(sequence, _)| sequence).collect();
        let running = self.running.iter().filter(|(_, running)| is_its(&running.job));
        let running: Vec<u64> = running.map(|(sequence, _)| *sequence).collect();
        for sequence in &running {
            if let Some(running) = self.running.remove(sequence) {
                running.task.abort();
            }
        }
        ended.extend(running);
        for sequence in ended {
            let failure = Failure::not_loaded(model, detail);
            self.send_event(sequence, GenerationEvent::Failed(failure)).await?;
        }
        Ok(())
    }

    fn class(&mut self, class: Class) -> &mut ClassReport {
        self.classes.entry(class).or_default()
    }

    async fn send_event(&mut self, sequence: u64, event: GenerationEvent) -> Result<(), WireError> {
        self.send(&EngineEvent::Sequence { sequence, event }).await
    }

    async fn send(&mut self, event: &EngineEvent) -> Result<(), WireError> {
        let frame = pomona_wire::encode(event)?;
        self.output.write_all(&frame).await.map_err(WireError::Io)?;
        self.output.flush().await.map_err(WireError::Io)
    }
}
