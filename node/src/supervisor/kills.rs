//! Counts the kills of the engine, and of a server that answers in its place, and finds their causes.

mod served;

use std::collections::BTreeMap;
use std::time::SystemTime;

use pomona_common::ModelName;
use pomona_probe::{KillCause, KillTally};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Message;
use super::engine::Exit;
use super::last_run::{LastRun, reported};
use super::machine_now::MachineNow;
use super::view::EngineView;
use served::{Ended, MOST, Served};

/// Most processes whose reports are waited for at once: those of one server and of the one before.
const MAX_SEARCHES: usize = 2 * (MOST + 1);

pub(super) struct Kills {
    count: u64,
    by_model: BTreeMap<ModelName, u64>,
    latest_causes: BTreeMap<ModelName, String>,
    /// Kills that the system has counted of other processes than the engine.
    tally: KillTally,
    last_run: LastRun,
    /// The process that answers in the engine's place, as the engine has named it.
    server_pid: Option<u32>,
    served: Option<Served>,
    /// Searches for the system's reports. Each sends its finding as a message.
    searches: JoinSet<()>,
    messages: mpsc::WeakSender<Message>,
}

/// What is to blame if an engine's exit was a kill.
#[derive(Clone, Copy)]
pub(super) enum Suspect<'a> {
    /// The next engine drops the tuner's variant at fault, so neither the model nor the machine is to blame.
    Trial,
    /// A new version that does not fit says nothing about the serving one.
    NewVersion,
    Model(Option<&'a ModelName>),
}

/// How an exit was counted.
pub(super) struct CountedExit {
    pub(super) is_kill: bool,
    pub(super) cause: Option<String>,
}

impl Kills {
    pub(super) fn new(last_run: LastRun, messages: mpsc::WeakSender<Message>) -> Self {
        Self {
            count: 0,
            by_model: BTreeMap::new(),
            latest_causes: BTreeMap::new(),
            tally: KillTally::default(),
            last_run,
            server_pid: None,
            served: None,
            searches: JoinSet::new(),
            messages,
        }
    }

    pub(super) fn on_engine_start(&mut self, pid: Option<u32>) {
        self.tally = pid.map_or_default(KillTally::of);
    }

    /// Kills counted while the engine lives were of other processes.
    pub(super) fn on_engine_alive(&mut self) {
        self.tally = self.tally.again();
    }

    /// Records on disk which model is to blame if a kill takes this node along.
    pub(super) fn record_run(&mut self, suspect: Option<&ModelName>) {
        self.last_run.note(&self.tally, suspect);
    }

    pub(super) fn forget_run(&mut self) {
        self.last_run.forget();
    }

    pub(super) fn on_engine_exit(&mut self, exit: &Exit, suspect: Suspect<'_>) -> CountedExit {
        let is_kill = exit.is_kill() && !matches!(suspect, Suspect::Trial);
        self.count += u64::from(is_kill);
        let mut cause = None;
        if let Suspect::Model(model) = suspect
            && let Some(signal) = exit.memory_signal()
        {
            cause = self.tally.cause().map(|cause| cause.to_string());
            match (model, &cause) {
                (Some(model), Some(cause)) => self.blame(model, cause.clone()),
                (Some(model), None) => {
                    self.blame(model, format!("signal {signal}, cause not yet known"));
                    self.explain_later(model.clone(), exit.started_at);
                }
                (None, _) => {}
            }
        }
        self.forget_run();
        self.server_pid = None;
        self.served = None;
        CountedExit { is_kill, cause }
    }

    /// Counts an engine that has ended by itself, because its GPU had no memory.
    pub(super) fn on_lack_of_memory(&mut self, suspect: Option<&ModelName>, cause: String) {
        self.count += 1;
        if let Some(model) = suspect {
            self.blame(model, cause);
        }
    }

    /// Counts a kill that was found after its process had ended.
    pub(super) fn on_earlier_kill(&mut self, model: &ModelName, cause: &KillCause) {
        tracing::warn!(%model, %cause, "an earlier engine was killed");
        self.count += 1;
        self.blame(model, cause.to_string());
    }

    /// Records the cause of the model's `nth` kill. Returns false if it has been killed again since.
    pub(super) fn explain(&mut self, model: ModelName, nth: u64, cause: &KillCause) -> bool {
        tracing::warn!(%model, %cause, "found the cause of the engine's kill");
        let is_latest = self.by_model.get(&model) == Some(&nth);
        if is_latest {
            self.latest_causes.insert(model, cause.to_string());
        }
        is_latest
    }

    /// Notes that the adopted server, if there is one, works for this node.
    pub(super) fn on_server_work(&mut self) {
        if let Some(served) = &mut self.served {
            served.works();
        }
    }

    /// Checks the server's child processes, which may be killed without it. Returns whether a kill was counted.
    pub(super) fn check_server(&mut self, machine: &MachineNow, suspect: Option<&ModelName>) -> bool {
        let Some(served) = &mut self.served else {
            return false;
        };
        let ended = served.look(&machine.family());
        self.on_server_processes_ended(ended, suspect)
    }

    /// Watches another process that answers in the engine's place, or none, and explains the end of the one before.
    pub(super) fn replace_server(&mut self, pid: Option<u32>, suspect: Option<&ModelName>) {
        self.server_pid = pid;
        let before = std::mem::replace(&mut self.served, pid.and_then(Served::by));
        if let Some(before) = before {
            self.on_server_processes_ended(before.ended(), suspect);
        }
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        view.serves = self.server_pid;
        view.kills = self.count;
        view.kills_of.clone_from(&self.by_model);
        view.kill_causes.clone_from(&self.latest_causes);
    }

    /// Counts a kill and returns true, or searches for reports of one.
    fn on_server_processes_ended(&mut self, ended: Ended, suspect: Option<&ModelName>) -> bool {
        let Some(model) = suspect else {
            return false;
        };
        match ended {
            Ended::Killed(cause) => {
                tracing::warn!(%model, %cause, "an adopted server was killed");
                self.count += 1;
                self.blame(model, cause.to_string());
                true
            }
            Ended::Unknown(gone) => {
                let room = self.room_for_searches();
                for process in gone.into_iter().take(room) {
                    let search = process.find_report(model.clone(), self.messages.clone());
                    self.searches.spawn(search);
                }
                false
            }
        }
    }

    fn blame(&mut self, model: &ModelName, cause: String) {
        *self.by_model.entry(model.clone()).or_default() += 1;
        self.latest_causes.insert(model.clone(), cause);
    }

    /// Macs write down some minutes later why they ended a process.
    fn explain_later(&mut self, model: ModelName, started_at: SystemTime) {
        if self.room_for_searches() == 0 {
            return;
        }
        let nth = self.by_model.get(&model).copied().unwrap_or_default();
        let tally = self.tally.clone();
        let messages = self.messages.clone();
        self.searches.spawn(async move {
            if let Some(cause) = reported(&tally, started_at).await
                && let Some(messages) = messages.upgrade()
            {
                let _ = messages.send(Message::KillExplained { model, nth, cause }).await;
            }
        });
    }

    fn room_for_searches(&mut self) -> usize {
        while self.searches.try_join_next().is_some() {}
        MAX_SEARCHES.saturating_sub(self.searches.len())
    }
}
