//! `pomona accept`: measures a change of knobs on the running cluster. Until a verdict keeps it, the change exists only
//! as a lease that this process renews.

mod chunk;
mod load;
mod trial;

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use indicatif::{HumanDuration, ProgressBar};
use pomona_admin::knobs::{self, KnobChange};
use pomona_admin::status::NodeStatus;
use pomona_admin::{acceptance, shell_word};
use pomona_cluster_config::Config;
use pomona_common::MachineRole;
use pomona_common::protocol::trial::{TRIAL_VERSION, TrialStage, TrialView};
use pomona_report::acceptance::{Conditions, Load, Measurement, Plan, Run, Shape, Step, judge};
use pomona_report::ticket;

use crate::arguments::{Accept, Format, Output};
use crate::client::endpoint::Endpoint;
use crate::client::nodes::find_node;
use crate::client::{admin, agreed};
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings;
use crate::measure::documents;
use crate::terminal::progress::Progress;
use crate::terminal::tables;
use load::Clients;
use trial::TrialLease;

/// Interval of renewals, which also check the gates.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// Nodes read their engine's counters once a second.
const COUNTER_DELAY: Duration = Duration::from_millis(1200);
/// Longer than two reports at the slowest interval that a node may have.
const REPORT_TIMEOUT: Duration = Duration::from_secs(150);

pub(crate) fn run(config: &Config, accept: &Accept, json: bool, progress: &Progress) -> anyhow::Result<()> {
    let change = agreed::numbers(&accept.knobs, "batch.window_ms=200")?;
    let budgets = agreed::numbers(&accept.budgets, "interactive.ttft_ms=600")?;
    let shape = Shape {
        requests: accept.requests,
        streams: accept.streams.unwrap_or(0),
        clients: accept.clients.unwrap_or(0),
        prompt_words: accept.prompt_words,
        batch_prompt_words: accept.batch_prompt_words,
        tokens: accept.tokens,
        is_isolated: accept.isolated,
    };
    let server = if Machine::of(config).is_member() { Part::Node } else { Part::Coordinator };
    let endpoint = Endpoint::of_cluster(&settings::running_config(config, server));
    // A missing API key must fail here, before the run has a ticket.
    endpoint.models()?;
    let model = endpoint.model_or_first(accept.model.as_deref())?;
    let named = named_nodes(config, &accept.nodes)?;
    let with_laptops = accept.laptops || named.iter().any(|node| node.role == MachineRole::Laptop);
    let mut lease =
        TrialLease::new(config, &model, named.iter().map(|node| node.id).collect(), with_laptops)?;
    let view = lease.renew()?;
    check_named(&named, &view)?;
    let plan = Plan::new(&view, change, budgets, shape).map_err(anyhow::Error::msg)?;
    lease.begin(&plan);

    let bar = progress.steps(2 * plan.loads.len() as u64 * u64::from(plan.shape.requests));
    let mut runner = Runner { config, endpoint, lease, plan, bar, run: Run::default() };
    runner.begin()?;
    let outcome = runner.measure_all().and_then(|()| runner.conclude(accept.dry_run));
    let last = outcome.unwrap_or_else(|error| Step::Stopped { reason: format!("{error:#}") });
    let stored = runner.store(last);
    let Runner { lease, bar, run, .. } = runner;
    drop(lease);
    bar.finish_and_clear();

    let mut document = ticket::of_run(&run).context("the run has no plan")?;
    if !json {
        document.tables.retain(|table| matches!(table.name, "budgets" | "measurements"));
        document.notes.push(format!("`pomona ticket show {}` has all the evidence.", run.name()));
    }
    documents::write(document, &Output::default(), json, Format::Text)?;
    stored.context("the ticket lacks its last step")?;
    ensure!(!matches!(run.last(), Some(Step::Stopped { .. })), "the run was stopped");
    ensure!(run.broken_budget().is_none(), "a budget was exceeded, so the knobs were rolled back");
    Ok(())
}

fn named_nodes(config: &Config, names: &[String]) -> anyhow::Result<Vec<NodeStatus>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let nodes = admin::status(config)?.nodes;
    names.iter().map(|name| find_node(&nodes, name).cloned()).collect()
}

/// Fails unless the run would have exactly the named machines.
fn check_named(named: &[NodeStatus], view: &TrialView) -> anyhow::Result<()> {
    if let Some(node) = named.iter().find(|node| !view.nodes.contains_key(&node.id)) {
        let (name, model) = (&node.name, shell_word(view.model.name.as_str()));
        ensure!(node.connected, "{name} is not connected: see `pomona nodes`");
        bail!(
            "{name} has not loaded {model}: `pomona model place {model} --pin {}` brings it there",
            shell_word(name)
        );
    }
    Ok(())
}

struct Runner<'a> {
    config: &'a Config,
    endpoint: Endpoint,
    lease: TrialLease<'a>,
    plan: Plan,
    run: Run,
    bar: ProgressBar,
}

impl Runner<'_> {
    fn begin(&mut self) -> anyhow::Result<()> {
        self.store(Step::Planned {
            by: admin::user(self.config),
            run: self.lease.run,
            plan: Box::new(self.plan.clone()),
        })?;
        let budgets: Vec<_> =
            self.plan.budgets.iter().map(|(name, limit)| format!("{name}={limit}")).collect();
        tables::inform(&format!(
            "Trying {} with {} on {}; Ctrl-C restores the knobs.\nBudgets: {}",
            self.plan.change_text(),
            self.plan.model.name,
            self.plan.names(|_| true),
            budgets.join(" ")
        ));
        Ok(())
    }

    fn store(&mut self, step: Step) -> anyhow::Result<()> {
        let stored = self.run.push(step, pomona_clocks::wall_s());
        admin::call(self.config, &acceptance::ADD_STEP, [], &stored).map(drop)
    }

    /// Measures both sides of a load in a row, so that slow drifts such as heat hit them alike.
    fn measure_all(&mut self) -> anyhow::Result<()> {
        let warm_up = Clients::warm_up(&self.endpoint, &self.plan);
        self.wait(|_| warm_up.answered().map(|answered| answered > 0))?;
        self.fresh_view()?;
        let mut pairs = Vec::new();
        for load in self.plan.loads.clone() {
            pairs.push([self.measure(load, false)?, self.measure(load, true)?]);
        }
        self.store(Step::Judged(judge(&self.plan.budgets, &pairs)))
    }

    fn measure(&mut self, load: Load, is_candidate: bool) -> anyhow::Result<Measurement> {
        self.announce(format!("{load}, {}", if is_candidate { "candidate" } else { "baseline" }));
        self.lease.stage = if is_candidate {
            TrialStage::Candidate(self.plan.candidate.clone())
        } else {
            TrialStage::Baseline
        };
        let before = self.wait_for_reports(|view| {
            let mut engines = view.nodes.values().flat_map(|node| &node.report.engine);
            engines.all(|engine| (engine.knobs.version == TRIAL_VERSION) == is_candidate)
        })?;
        let (mut conditions, position) = (Conditions::default(), self.bar.position());
        let clients = Clients::start(&self.endpoint, &self.plan, load, is_candidate);
        self.wait(|view| {
            conditions.observe(view);
            self.bar.set_position(position + clients.answered()?);
            Ok(clients.have_ended())
        })?;
        let (samples, seconds, sent) = clients.finish()?;
        let after = self.fresh_view()?;
        conditions.observe(&after);
        conditions.count_others(&before, &after, sent);
        let measurement = Measurement::of(load, is_candidate, &samples, seconds, conditions);
        self.store(Step::Measured(measurement.clone()))?;
        Ok(measurement)
    }

    fn conclude(&self, is_dry_run: bool) -> anyhow::Result<Step> {
        if is_dry_run || self.plan.changes_nothing() || self.run.broken_budget().is_some() {
            return Ok(Step::RolledBack);
        }
        let parent = self.plan.baseline.version;
        let by = format!("{} ({})", admin::user(self.config), self.run.name());
        let change =
            KnobChange { set: self.plan.change.clone(), parent: Some(parent), by, ..KnobChange::default() };
        admin::call(self.config, &knobs::CHANGE, [], &change)
            .context("the change broke no budget, but keeping it failed (see `pomona knobs show`)")?;

        // A cluster's first change follows the version that stores the configured knobs.
        let history = admin::get(self.config, &knobs::SHOW).map_or_default(|shown| shown.history);
        let own = history.iter().find(|version| version.by.contains(&self.run.name()));
        Ok(Step::Kept { version: own.map_or(parent + 1, |own| own.version) })
    }

    /// Renews the lease until a condition holds.
    fn wait(&self, mut is_done: impl FnMut(&TrialView) -> anyhow::Result<bool>) -> anyhow::Result<TrialView> {
        loop {
            let view = self.lease.renew()?;
            if let Some(why) = self.plan.outdated_by(&view) {
                bail!(why);
            }
            if is_done(&view)? {
                return Ok(view);
            }
            std::thread::sleep(RENEWAL_INTERVAL);
        }
    }

    fn wait_for_reports(&self, are_there: impl Fn(&TrialView) -> bool) -> anyhow::Result<TrialView> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        self.wait(|view| {
            ensure!(Instant::now() < deadline, "a machine does not report its state");
            Ok(are_there(view))
        })
    }

    /// Waits for reports whose counters include everything up to now.
    fn fresh_view(&self) -> anyhow::Result<TrialView> {
        let began = Instant::now();
        let now = self.wait(|_| Ok(began.elapsed() > COUNTER_DELAY))?;
        self.wait_for_reports(|view| {
            let mut pairs = view.nodes.values().zip(now.nodes.values());
            pairs.all(|(later, earlier)| later.report.sequence > earlier.report.sequence)
        })
    }

    fn announce(&self, what: String) {
        let (done, total) = (self.run.measurements().count() as u32, 2 * self.plan.loads.len() as u32);
        let left = (self.bar.elapsed() * (total - done)).checked_div(done);
        let left = left.map_or_default(|left| format!("; about {} left", HumanDuration(left)));
        self.bar.suspend(|| tables::inform(&format!("[{}/{total}] {what}{left}", done + 1)));
    }
}
