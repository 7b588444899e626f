//! The demo's steps. Each acts, waits until clients and cluster show the outcome, and tells it in one line.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Instant;

use anyhow::ensure;

use super::clients::{AGENTS, DemoClients, Received};
use super::machine::{COOL_WATTS, HOT_WATTS, LAPTOP};
use super::team::{ServingNode, Team};
use super::{Interrupt, Workload};
use crate::commands::output;

/// Answers of the batch client or of the editor that count as a pattern.
const ANSWERS: usize = 3;
/// Further events of an answer that show that it goes on.
const EVENTS: u64 = 10;

struct Story<'a> {
    team: &'a mut Team,
    clients: DemoClients,
    interrupt: &'a Interrupt,
    /// For the names of nodes; their other fields are of the start.
    nodes: Vec<ServingNode>,
    began: Instant,
}

/// Leaves the team as it found it: cool, whole and without requests.
pub(super) fn tell(team: &mut Team, workload: &Workload, interrupt: &Interrupt) -> anyhow::Result<()> {
    let clients = DemoClients::new(team.laptop.ports.node_url("/v1/chat/completions"), workload.model);
    let first_month = utc_month()?;
    let mut story = Story { nodes: team.serving()?, team, clients, interrupt, began: Instant::now() };

    story.batch_goes_to_the_minis()?;
    story.agents_start_on_the_laptop(workload.agent_tokens)?;
    let mini = story.heat_moves_an_agent()?;
    story.the_answer_survives(&mini)?;
    story.restore(&mini)?;
    story.the_report_books_it(first_month)
}

impl Story<'_> {
    fn batch_goes_to_the_minis(&mut self) -> anyhow::Result<()> {
        self.clients.start_editor();
        self.clients.start_batch_client();

        let batch = self.observe("batch work goes to the minis", |_, received| {
            Ok((received.batch.len() >= ANSWERS).then_some(received.batch))
        })?;
        let names = self.names(&batch);
        ensure!(!names.contains(LAPTOP), "batch work ran on the laptop, although the minis were idle");

        let names = Vec::from_iter(names).join(" and ");
        self.say(&format!(
            "Batch work goes to the minis at once: its first {} answers came from {names}.",
            batch.len()
        ));
        Ok(())
    }

    fn agents_start_on_the_laptop(&mut self, max_tokens: u32) -> anyhow::Result<()> {
        // On a busy host one step for all prompts takes so long that the engine counts as silent, and loses its answers.
        for agent in 0..AGENTS {
            self.clients.start_agent(agent, max_tokens);
            self.observe("an agent's answer begins", |_, received| {
                Ok((received.agent_events[agent] > 0).then_some(()))
            })?;
        }

        self.observe("the cool laptop answers all agents", |team, _| {
            Ok((agents_on_laptop(team)? == AGENTS).then_some(()))
        })?;
        self.say(&format!(
            "The laptop is cool at {COOL_WATTS} W, and answers its editor and {AGENTS} agents itself."
        ));
        Ok(())
    }

    /// Returns the mini to which the answer has moved.
    fn heat_moves_an_agent(&mut self) -> anyhow::Result<String> {
        self.team.laptop.set_watts(HOT_WATTS)?;

        let mini = self.observe("an agent's answer leaves the hot laptop", |team, _| {
            let mini = mini_with_agent(team)?;
            Ok(if agents_on_laptop(team)? == AGENTS - 1 { mini } else { None })
        })?;
        self.say(&format!(
            "The laptop gets hot at {HOT_WATTS} W: one agent's running answer has moved to {mini}."
        ));

        let before = self.clients.received()?.editor.len();
        let editor = self.observe("the hot laptop answers its editor", |_, received| {
            Ok((received.editor.len() > before + 1).then_some(received.editor))
        })?;
        ensure!(self.names(&editor) == BTreeSet::from([LAPTOP]), "a request of the editor left the laptop");
        self.say(&format!(
            "The editor stays: all its {} answers came from the laptop, hot or not.",
            editor.len()
        ));
        Ok(mini)
    }

    fn the_answer_survives(&mut self, killed: &str) -> anyhow::Result<()> {
        self.team.mini(killed)?.kill();

        let successor = self.observe("another machine takes the killed mini's answer", |team, _| {
            let other_mini = mini_with_agent(team)?.filter(|mini| mini != killed);
            let is_back_home = agents_on_laptop(team)? == AGENTS;
            Ok(other_mini.or(is_back_home.then(|| format!("the {LAPTOP}"))))
        })?;

        // The clients do not know which of them has moved, so all have to go on.
        let before = self.clients.received()?.agent_events;
        self.observe("the killed mini's answer goes on", |_, received| {
            let mut counts = received.agent_events.iter().zip(before);
            Ok(counts.all(|(now, before)| *now >= before + EVENTS).then_some(()))
        })?;
        self.say(&format!(
            "{killed} is killed: its answer goes on at {successor}, in the same stream and without an error."
        ));
        Ok(())
    }

    fn restore(&mut self, killed: &str) -> anyhow::Result<()> {
        self.clients.stop();
        self.team.laptop.set_watts(COOL_WATTS)?;
        self.team.mini(killed)?.start("node")?;

        self.team
            .observe("the clients end", self.interrupt, |_| Ok(self.clients.have_ended().then_some(())))?;
        self.team.observe_all_serving(self.interrupt)?;
        self.say(&format!("The clients hang up, and {killed} is started again and serves."));
        Ok(())
    }

    fn the_report_books_it(&mut self, first_month: String) -> anyhow::Result<()> {
        let received = self.clients.received()?;
        let requests = (received.editor.len() + received.batch.len() + AGENTS) as u64;
        // An agent that hangs up misses the last tokens of its answer.
        let least_tokens = received.short_tokens + received.agent_events.iter().sum::<u64>();

        let months = BTreeSet::from([first_month, utc_month()?]);
        let what = format!("the report books {requests} requests and at least {least_tokens} tokens");
        let tokens = self.observe(&what, |team, _| {
            let report = |month: &String| team.coordinator.json(&["report", "--month", month]);
            let reports = months.iter().map(report).collect::<anyhow::Result<Vec<_>>>()?;

            let total =
                |field: &str| reports.iter().filter_map(|report| report["total"][0][field].as_u64()).sum();
            let booked: [u64; 2] = [total("requests"), total("completion_tokens")];
            Ok((booked[0] == requests && booked[1] >= least_tokens).then_some(booked[1]))
        })?;
        self.say(&format!(
            "The usage report counts {requests} of {requests} requests, with {tokens} tokens."
        ));
        Ok(())
    }

    /// As [`Team::observe`]; a failed request also fails the step.
    fn observe<T>(
        &mut self,
        what: &str,
        mut check: impl FnMut(&Team, Received) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        self.team.observe(what, self.interrupt, |team| check(team, self.clients.received()?))
    }

    fn names(&self, ids: &[String]) -> BTreeSet<&str> {
        self.nodes.iter().filter(|node| ids.contains(&node.id)).map(|node| node.name.as_str()).collect()
    }

    fn say(&self, observation: &str) {
        println!("{:4} s  {observation}", self.began.elapsed().as_secs());
    }
}

/// A report covers one month, and the story may cross into the next.
fn utc_month() -> anyhow::Result<String> {
    Ok(output("date", Command::new("date").args(["-u", "+%Y-%m"]))?.trim().to_owned())
}

fn agents_on_laptop(team: &Team) -> anyhow::Result<usize> {
    let why = team.laptop.json(&["why"])?;
    Ok(why["unmarked"]["running_here"].as_u64().unwrap_or(0) as usize)
}

/// Only an agent's answer is interactive on a mini, since the editor stays.
fn mini_with_agent(team: &Team) -> anyhow::Result<Option<String>> {
    let mut nodes = team.serving()?.into_iter();
    Ok(nodes.find(|node| node.name != LAPTOP && node.interactive > 0).map(|node| node.name))
}
