//! Tasks of the leader: admit nodes, catalogue what they store, count kills, record which models are in use, watch
//! gates, shed load, plan.

mod due_role;
mod revived_keys;

use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_clocks::{settled_s, wall_s};
use pomona_common::policy::spending::{Batch, IngressId};
use pomona_common::{NodeId, limits};
use pomona_decide::gates::{GateOptions, are_counted};
use pomona_decide::{ClusterState, Command, GateWatch, Ladder, PlanningDelay, Reply, plan};
use pomona_raft::{RaftError, Replica};
use tokio_util::sync::CancellationToken;

use crate::membership::epoch;
use crate::membership::unknown_node::{self, Verdict};
use crate::nodes::connected::Connected;
use crate::nodes::inventory::{Usage, inventory, signals};
use crate::nodes::model_updates;
use crate::nodes::sessions::Sessions;
use crate::nodes::{private_bases, unpublished};

/// Interval between rounds. A change starts one at once.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop` is cancelled. A follower only keeps the timers of gates and ladder, in case it comes to lead.
pub(crate) async fn run(
    replica: Replica,
    sessions: Arc<Sessions>,
    choices: GateOptions,
    stop: CancellationToken,
) {
    let mut leading = LeaderState::new(choices);
    loop {
        if replica.is_leader() {
            if let Err(error) = lead(&replica, &sessions, &mut leading).await {
                tracing::warn!(%error, lasting = true, "leader's round failed");
            }
        } else {
            leading.follow(&replica.known(), &sessions);
        }
        tokio::select! {
            () = sessions.changed.notified() => {}
            () = pomona_clocks::tick(ROUND_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
    }
}

/// What the rounds remember.
#[derive(Default)]
struct LeaderState {
    usage: Usage,
    planning_delay: PlanningDelay,
    gates: GateWatch,
    ladder: Ladder,
}

impl LeaderState {
    fn new(choices: GateOptions) -> Self {
        Self { gates: GateWatch::new(choices), ..Self::default() }
    }

    /// Watches the nodes as a leader does, and drops the commands. The wait for absent nodes begins only with leadership.
    fn follow(&mut self, state: &ClusterState, sessions: &Sessions) {
        (self.usage, self.planning_delay) = Default::default();

        let now = pomona_clocks::read().awake;
        self.gates.follow(&mut self.ladder, state, signals(sessions), now, wall_s());
    }

    /// Commits the commands of gates or ladder.
    async fn take(&mut self, replica: &Replica, steps: Vec<Command>) -> Result<(), RaftError> {
        for step in steps {
            log_step(&step);
            // The next round handles a refusal, such as for a node that is gone.
            commit(replica, step).await?;
        }
        Ok(())
    }
}

async fn lead(replica: &Replica, sessions: &Sessions, leading: &mut LeaderState) -> Result<(), RaftError> {
    let now_s = wall_s();
    due_role::commit(replica).await?;
    let nodes = sessions.all();
    for (id, connected) in &nodes {
        let is_known = replica.known().nodes.contains_key(id);
        if !is_known && !admit(replica, *id, connected, now_s).await? {
            continue;
        }
        for record in &connected.snapshot().stored {
            let is_new = !replica.known().catalogue.contains_key(&record.name);
            if is_new && model_updates::taken_name(&replica.known(), *id, record).is_none() {
                commit(replica, model_updates::addition(&replica.known(), *id, record, now_s)).await?;
            }
        }
        let copy_epoch = connected.snapshot().facts.copy_epoch.filter(|_| !replica.known().is_rented(*id));
        if let Some(command) = copy_epoch.and_then(|copy| epoch::outrank_copy(&replica.known(), copy, now_s))
        {
            tracing::warn!(
                node = connected.name,
                lasting = true,
                "a node has followed a copy of this cluster"
            );
            commit(replica, command).await?;
        }

        let Some(report) = connected.snapshot().report.clone() else {
            continue;
        };
        let (instance, total) = (connected.instance, report.engine_kills);
        let counted = replica.known().nodes.get(id).map(|record| record.kills_counted);
        if total > 0 && counted != Some((instance, total)) {
            let command = Command::RecordKills { node: *id, instance, total, now_s };
            commit(replica, command).await?;
        }
    }
    revived_keys::withdraw(replica, sessions).await?;
    for command in private_bases::due_marks(&replica.known(), sessions, now_s) {
        commit(replica, command).await?;
    }
    for command in unpublished::due_marks(&replica.known(), sessions) {
        // Refused in every round until all coordinators can read it, which must neither stop planning nor fill the log.
        let outcome = replica.write(command).await;
        tracing::debug!(?outcome, "marking weights as not public");
    }
    let due = pomona_decide::lease::due(&replica.known(), settled_s());
    for command in due {
        tracing::info!(?command, "ending a lease");
        commit(replica, command).await?;
    }
    // A wrong time would erase the day's usage, and keep models in demand until then.
    if pomona_clocks::jump().is_none() {
        record_usage(replica, sessions, &mut leading.usage, now_s).await?;
    }
    cap_future_uses(replica).await;
    shed_work(replica, sessions, leading, now_s).await?;
    let seen = replica.known();
    let inventory = inventory(sessions);
    if leading.planning_delay.waits(&seen, &inventory, pomona_clocks::read().awake) {
        return Ok(());
    }
    // Not before the wait: holders that have yet to reconnect would be passed over.
    update_models(replica, sessions, now_s).await;
    let outcome = plan(&seen, &inventory, now_s);
    if let Some(step) = outcome.step {
        for one in &step.moves {
            let what = if one.load { "load" } else { "unload" };
            tracing::info!(model = %one.model, node = %one.node.short(), why = one.reason, "plan: {what}");
        }
        commit(replica, Command::Replan { step, now_s }).await?;
    }
    Ok(())
}

async fn record_usage(
    replica: &Replica,
    sessions: &Sessions,
    usage: &mut Usage,
    now_s: u64,
) -> Result<(), RaftError> {
    if let Some((models, used_s)) = usage.take_due(sessions, &replica.known(), now_s) {
        let now_s = used_s;
        commit(replica, Command::UseModels { models, now_s }).await?;
    }
    if let Err(error) = charge(replica, sessions, now_s).await {
        // Nodes repeat their reports, and what follows is more urgent.
        tracing::debug!(%error, "what keys took is not counted yet");
    }
    Ok(())
}

/// A use that a clock ahead has dated would keep its model loaded until then, and hide all later uses.
async fn cap_future_uses(replica: &Replica) {
    // A brief jump backward must not make models look unused afterwards.
    let now_s = pomona_clocks::latest_s();
    if replica.known().placement.has_use_after(now_s + pomona_clocks::TOLERANCE.as_secs()) {
        // A failure repeats in every round, which must neither stop planning nor fill the log.
        let outcome = replica.write(Command::CapUses { now_s }).await;
        tracing::debug!(?outcome, "setting back uses of models that lie in the future");
    }
}

async fn update_models(replica: &Replica, sessions: &Sessions, now_s: u64) {
    for command in model_updates::due(&replica.known(), &inventory(sessions), now_s) {
        // A failure repeats in every round, which must neither stop planning nor fill the log.
        let outcome = replica.write(command).await;
        tracing::debug!(?outcome, "updating a model");
    }
}

/// Registers a node that has no record, if its certificate allows that. Returns false while it has none.
async fn admit(replica: &Replica, id: NodeId, connected: &Connected, now_s: u64) -> Result<bool, RaftError> {
    let peer = connected.session.peer();
    match unknown_node::verdict(peer.standing, epoch::was_restored(replica)) {
        Verdict::BesideCoordinator => return admit_own(replica, id, connected, now_s).await,
        Verdict::Readmit(role) => {
            let command =
                Command::ReadmitNode { id, name: connected.name.clone(), key: peer.key, role, now_s };
            commit(replica, command).await?;
        }
        Verdict::Refuse(why) => connected.session.close(why),
    }
    Ok(replica.known().nodes.contains_key(&id))
}

/// Registers a node that came without a token. Returns false while its role is not known yet.
async fn admit_own(
    replica: &Replica,
    id: NodeId,
    connected: &Connected,
    now_s: u64,
) -> Result<bool, RaftError> {
    let name = connected.name.clone();
    let Some(has_battery) = connected.snapshot().facts.has_battery else {
        return Ok(false);
    };

    let admission = Command::AdmitNode { id, name, now_s };
    let reply = if has_battery {
        replica.write(admission).await?
    } else {
        due_role::admit_as_rack(replica, id, admission).await?
    };
    if let Reply::Refused(why) = reply {
        tracing::warn!(why, lasting = true, "command refused");
    }
    Ok(true)
}

/// Records API keys' usage at nodes' own endpoints: as much as one command holds, the longest waiting first.
async fn charge(replica: &Replica, sessions: &Sessions, now_s: u64) -> Result<(), RaftError> {
    let state = replica.known();
    let mut waiting: Vec<(Instant, IngressId, Batch)> = sessions
        .all()
        .into_iter()
        .filter(|(node, _)| state.keys_for(*node).is_some())
        .filter_map(|(node, connected)| {
            let snapshot = connected.snapshot();
            let (since, batch) = snapshot.spent.clone()?;
            let report = snapshot.report.as_ref()?;
            let age = snapshot.age()?;
            let ingress = IngressId::Node(node);
            let is_new = !state.keys.has_counted(ingress, &batch);
            is_new.then(|| (since, ingress, batch.dated(report.wall_ms, age, now_s)))
        })
        .collect();
    waiting.sort_by_key(|(since, ..)| *since);
    let mut room = limits::BATCH_ENTRIES;
    let mut charges = Vec::new();
    for (_, ingress, batch) in waiting {
        let Some(rest) = room.checked_sub(batch.spent.len().max(1)) else {
            break;
        };
        room = rest;
        charges.push((ingress, batch));
    }
    let command = Command::ChargeKeys { charges, now_s };
    if room < limits::BATCH_ENTRIES {
        commit(replica, command).await?;
    }
    Ok(())
}

/// Commits the gate transitions that are due, then the ladder's steps.
async fn shed_work(
    replica: &Replica,
    sessions: &Sessions,
    leading: &mut LeaderState,
    now_s: u64,
) -> Result<(), RaftError> {
    let now = pomona_clocks::read().awake;
    let kills = new_kills(&replica.known(), sessions, now_s);
    leading.take(replica, kills).await?;
    let mut signals = signals(sessions);
    let passed = leading.gates.steps(&replica.known(), &signals, now, now_s);
    leading.take(replica, passed).await?;
    let state = replica.known();
    leading.gates.advise(&state, &mut signals, now, now_s);
    let steps = leading.ladder.steps(&state, &signals, now, now_s);
    leading.take(replica, steps).await
}

/// Engine kills by model, of nodes that report more than are counted.
fn new_kills(state: &ClusterState, sessions: &Sessions, now_s: u64) -> Vec<Command> {
    let mut commands = Vec::new();
    for (node, connected) in sessions.all() {
        let instance = connected.instance;
        if let Some(counters) = &connected.snapshot().gate_counters
            && !are_counted(state, node, instance, &counters.kills)
        {
            commands.push(Command::CountKills { node, instance, totals: counters.kills.clone(), now_s });
        }
    }
    commands
}

fn log_step(step: &Command) {
    match step {
        Command::Shed { node, seen, shed } => {
            let to = shed.shedding.shed_level;
            tracing::info!(node = %node.short(), from = %seen, %to, why = shed.reason, "offload");
        }
        Command::Unload { node, model, seen, shed, .. } => {
            let to = shed.shedding.shed_level;
            tracing::info!(node = %node.short(), from = %seen, %to, %model, why = shed.reason, "offload");
        }
        Command::PassGate(passed) => {
            let gate = passed.subject.0;
            tracing::info!(node = %passed.node.short(), %gate, to = %passed.to, why = passed.reason, "gate");
        }
        _ => {}
    }
}

async fn commit(replica: &Replica, command: Command) -> Result<(), RaftError> {
    if let Reply::Refused(why) = replica.write(command).await? {
        tracing::warn!(why, lasting = true, "command refused");
    }
    Ok(())
}
