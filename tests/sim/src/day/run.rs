//! One day under one policy.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use pomona_common::Class;
use pomona_tests::Random;

use crate::cluster::node_id;
use crate::day::agents::Agents;
use crate::day::case::Case;
use crate::day::figures::{Figures, Interactive, Share, Turns, budget, minutes, percentile};
use crate::day::fleet::{self, Machine, PEOPLE};
use crate::day::load::{AT_ONCE, Due, HOURS, LENGTH, Load, conversations};
use crate::day::people::Day;
use crate::day::traces::{Hour, tokens};
use crate::day::{capacity, mixed};
use crate::models::editor;
use crate::policy::Policy;
use crate::wire::Id;
use crate::world::World;
use crate::world::client::{ClientRequest, End};

/// Milliseconds in which models are loaded before the day begins.
const PRELOAD_MS: u64 = 60_000;
/// Milliseconds until a refused batch request is sent again.
const RETRY_DELAY_MS: u64 = 10_000;
/// Milliseconds between two looks at the agents.
const AGENT_INTERVAL_MS: u64 = 200;

struct Running<'a> {
    case: Case,
    machines: &'a [Machine],
    load: &'a Load,
    people: &'a [Day],
    world: World,
    agents: Option<Agents>,
    /// Answers under way, by their number: which request each is.
    asked: BTreeMap<u64, usize>,
    /// Requests that are asked again, and when.
    again: BTreeSet<(u64, usize)>,
    /// Conversations with a turn that is not answered, and the turns that wait for it.
    talks: BTreeMap<usize, VecDeque<usize>>,
    /// One entry for each person.
    tools: Vec<Tools>,
    interactive: Vec<Interactive>,
    /// Open request of each editor.
    awaited: Vec<Option<u64>>,
    /// Tokens that clients got, of interactive and of aggregate answers.
    delivered: [u64; 2],
    refused: usize,
    finished: usize,
}

/// A person's aggregate requests: the number under way, then the waiting ones of started conversations, which go first,
/// and those of new ones.
#[derive(Debug, Clone, Default)]
struct Tools {
    under_way: usize,
    begun: VecDeque<usize>,
    new: VecDeque<usize>,
}

/// Runs a case.
///
/// # Errors
/// The data file of the Macs is not as described.
pub fn run(case: Case, hour: &Hour) -> anyhow::Result<Figures> {
    let machines = match case.rules {
        None => fleet::machines(case.seed)?,
        Some(_) => mixed::machines(case.seed, case.agent)?,
    };
    let mut random = Random::new(case.seed ^ 0xda7);
    let talks = conversations(hour, case.agent.record().context);
    let of_machine = |machine: &Machine| {
        if case.load > 0 && machine.has_agent {
            capacity::of_machine(machine, case.agent, &talks, &mut random)
        } else {
            0.0
        }
    };
    let capacities: Vec<f64> = machines.iter().map(of_machine).collect();
    let capacity: f64 = capacities.iter().sum();
    let people: Vec<Day> = (0..PEOPLE).map(|node| Day::draw(node, LENGTH, &mut random)).collect();
    let wanted = capacity * f64::from(case.load) / 100.0;
    let load = Load::deal(hour, &people, wanted, case.agent.record().context, &mut random);
    let mut world = fleet::world(case.seed, &machines, case.policy, case.tuning, case.agent);
    let agents = case.rules.map(|rules| {
        mixed::set_rules(&mut world, rules);
        Agents::new(case.seed, case.agent.record().name, &people, PRELOAD_MS)
    });
    for (at, action) in people.iter().flat_map(|day| &day.actions) {
        world.at(PRELOAD_MS + at, action.clone());
    }
    let mut running = Running {
        case,
        machines: &machines,
        load: &load,
        people: &people,
        world,
        agents,
        asked: BTreeMap::new(),
        again: BTreeSet::new(),
        talks: BTreeMap::new(),
        tools: vec![Tools::default(); PEOPLE],
        interactive: Vec::new(),
        awaited: vec![None; PEOPLE],
        delivered: [0, 0],
        refused: 0,
        finished: 0,
    };
    let began = Instant::now();
    running.work();
    let speed = running.world.now as f64 / 1000.0 / began.elapsed().as_secs_f64();
    Ok(running.figures(&capacities, speed))
}

impl Running<'_> {
    fn work(&mut self) {
        let end = PRELOAD_MS + LENGTH * self.case.hours / HOURS;
        let load = self.load;
        let mut due = load.due.iter().enumerate().peekable();
        loop {
            let next = due.peek().map(|(_, one)| PRELOAD_MS + one.at);
            let again = self.again.first().copied();
            let at = next.into_iter().chain(again.map(|(at, _)| at)).min();
            let Some(at) = at.filter(|at| *at < end) else {
                break;
            };
            self.run_until(at);
            if let Some((_, index)) = again.filter(|(again, _)| *again == at) {
                self.again.pop_first();
                self.ask(index);
            } else if let Some((index, _)) = due.next() {
                self.comes(index);
            }
        }
        self.run_until(end);
    }

    fn run_until(&mut self, end: u64) {
        while self.agents.is_some() && self.world.now + AGENT_INTERVAL_MS < end {
            self.step(self.world.now + AGENT_INTERVAL_MS);
        }
        self.step(end);
    }

    fn step(&mut self, to: u64) {
        self.world.run_until(to);
        self.collect();
        if let Some(agents) = &mut self.agents {
            agents.act(&mut self.world, self.people, to.saturating_sub(PRELOAD_MS));
        }
    }

    /// Sends a due request at once, or queues it with the person's tools.
    fn comes(&mut self, index: usize) {
        let due = &self.load.due[index];
        if due.interactive {
            let before = self.awaited[due.owner].take();
            let clients = &self.world.clients;
            let is_awaited = |number: &u64| clients.get(number).is_some_and(|client| client.first.is_none());
            if let Some(before) = before.filter(is_awaited) {
                self.world.give_up(before);
                self.collect();
            }
            self.ask(index);
            return;
        }
        match self.talks.entry(due.conversation) {
            Entry::Occupied(mut turns) => turns.get_mut().push_back(index),
            Entry::Vacant(turns) => {
                turns.insert(VecDeque::new());
                let tools = &mut self.tools[due.owner];
                if due.follows {
                    tools.begun.push_back(index)
                } else {
                    tools.new.push_back(index)
                }
                self.use_tools(due.owner);
            }
        }
    }

    /// Sends a person's queued requests up to the limit.
    fn use_tools(&mut self, owner: usize) {
        while self.tools[owner].under_way < AT_ONCE {
            let tools = &mut self.tools[owner];
            let Some(next) = tools.begun.pop_front().or_else(|| tools.new.pop_front()) else {
                return;
            };
            tools.under_way += 1;
            self.ask(next);
        }
    }

    /// Queues the next turn after an aggregate answer.
    fn goes_on(&mut self, index: usize) {
        let due = &self.load.due[index];
        self.tools[due.owner].under_way -= 1;
        match self.talks.get_mut(&due.conversation).and_then(VecDeque::pop_front) {
            Some(next) => self.tools[due.owner].begun.push_back(next),
            None => drop(self.talks.remove(&due.conversation)),
        }
        self.use_tools(due.owner);
    }

    fn ask(&mut self, index: usize) {
        let Due { owner, interactive, request, .. } = &self.load.due[index];
        let (model, class) = match interactive {
            true => (editor().name, Class::Interactive),
            false => (self.case.agent.record().name, Class::Batch),
        };
        let entry = match self.case.policy {
            Policy::Pomona if *interactive => Id::Node(*owner),
            _ => Id::Coordinator(1),
        };
        let asked = ClientRequest {
            is_marked: *interactive && self.agents.is_some(),
            ..ClientRequest::new(model, class, tokens(request), request.answer)
        };
        match self.world.ask(entry, asked, Some(node_id(*owner))) {
            Some(number) => {
                self.asked.insert(number, index);
                if *interactive {
                    self.awaited[*owner] = Some(number);
                }
            }
            // The lid was just closed: drop the request.
            None if *interactive => {}
            None => drop(self.again.insert((self.world.now + RETRY_DELAY_MS, index))),
        }
    }

    /// Looks at the answers that have ended.
    fn collect(&mut self) {
        for number in std::mem::take(&mut self.world.ended) {
            let Some(client) = self.world.clients.remove(&number) else {
                continue;
            };
            let Some(index) = self.asked.remove(&number) else {
                if let Some(agents) = &mut self.agents {
                    agents.on_end(number, &client, self.world.now);
                }
                continue;
            };
            let finished = client.end == Some(End::Finished);
            let due = &self.load.due[index];
            if due.interactive {
                self.delivered[0] += u64::from(client.got);
                let kind = &self.machines[due.owner].mac.kind;
                // Closing the lid ends the wait.
                let closes = self.people[due.owner].closes(due.at).map(|at| PRELOAD_MS + at);
                let closed = closes.filter(|at| !finished && *at < self.world.now);
                let given_up = client.end == Some(End::GivenUp) || closed.is_some();
                let until = closed.unwrap_or(self.world.now);
                let waited = client.first.unwrap_or(until).saturating_sub(client.asked);
                let uncached = due.request.prompt.saturating_sub(client.cached);
                let budget = budget(kind, editor().weight_bytes, uncached);
                // It might have come in time.
                if given_up && client.first.is_none() && waited as f64 <= budget {
                    continue;
                }
                let pause = closed.map_or(0, |at| at.saturating_sub(client.last));
                self.interactive.push(Interactive {
                    owner: due.owner,
                    at: due.at,
                    ttft: (finished || given_up).then_some(waited),
                    budget,
                    longest_pause: client.longest_pause.max(pause),
                    finished: finished || given_up,
                    given_up,
                });
            } else if finished || client.end == Some(End::TooLarge) {
                // Requests too large for every node are not retried.
                self.delivered[1] += if finished { u64::from(client.got) } else { 0 };
                self.finished += usize::from(finished);
                self.goes_on(index);
            } else {
                self.refused += 1;
                self.again.insert((self.world.now + RETRY_DELAY_MS, index));
            }
        }
    }

    fn figures(mut self, capacities: &[f64], speed: f64) -> Figures {
        // Work in progress at the end makes up for the empty start of the day.
        let under_way = self.asked.iter().filter(|(_, index)| !self.load.due[**index].interactive);
        let tokens =
            under_way.filter_map(|(number, _)| self.world.clients.get(number)).map(|one| u64::from(one.got));
        self.delivered[1] += tokens.sum::<u64>();
        let seconds = (LENGTH * self.case.hours / HOURS) as f64 / 1000.0;
        let came = self.interactive.iter().filter(|one| !one.given_up);
        let mut ttft: Vec<u64> = came.filter_map(|one| one.ttft).collect();
        ttft.sort_unstable();
        let (asked, missed) = minutes(&self.interactive);
        let nodes = &self.world.nodes;
        let joules: f64 = nodes.iter().map(|node| node.joules).sum();
        let delivered = self.delivered[0] + self.delivered[1];
        let aggregate = self.load.due.iter().filter(|due| !due.interactive).count();
        let of_batch = Class::Batch;
        let machines = nodes.iter().zip(capacities).map(|(node, capacity)| Share {
            chip: node.mac.kind.chip.clone(),
            capacity_tok_s: *capacity,
            made_tok_s: node.engine.tokens[of_batch] as f64 / seconds,
            prefilled_tok_s: node.engine.prefilled[of_batch] as f64 / seconds,
            cached_tok_s: node.engine.cached[of_batch] as f64 / seconds,
            busy_h: node.busy_s / 3600.0,
            joules: node.joules,
            hot_s: node.hot_s,
        });
        let agents = self.case.rules.zip(self.agents.as_ref());
        Figures {
            policy: self.case.policy,
            load: self.case.load,
            seed: self.case.seed,
            missed_minutes: missed as f64 / PEOPLE as f64,
            missed_by_chip: self.missed_by_chip(),
            asked_minutes: asked as f64 / PEOPLE as f64,
            ttft_p50: percentile(&ttft, 0.5),
            ttft_p95: percentile(&ttft, 0.95),
            interactive_failed: self.interactive.iter().filter(|one| !one.finished).count(),
            aggregate_tok_s: self.delivered[1] as f64 / seconds,
            offered_tok_s: self.load.offered,
            capacity_tok_s: capacities.iter().sum(),
            joules_per_token: joules / delivered.max(1) as f64,
            hot_s: nodes.iter().map(|node| node.hot_s.0).sum(),
            hot_with_aggregate_s: nodes.iter().map(|node| node.hot_s.1).sum(),
            refused: self.refused,
            unfinished: aggregate - self.finished,
            machines: machines.collect(),
            turns: agents.map(|(rules, agents)| Turns::of(rules, agents, &self.world)),
            shed_levels: self.world.shed_levels.len(),
            model_loads: self.world.model_loads,
            broken: self.world.broken.len(),
            first_broken: self.world.broken.first().cloned(),
            speed,
        }
    }

    fn missed_by_chip(&self) -> BTreeMap<String, f64> {
        let mut by_chip: BTreeMap<String, f64> = BTreeMap::new();
        for owner in 0..PEOPLE {
            let of_owner = self.interactive.iter().filter(|one| one.owner == owner).copied();
            let (_, missed) = minutes(&of_owner.collect::<Vec<Interactive>>());
            let chip = self.machines[owner].mac.kind.chip.clone();
            *by_chip.entry(chip).or_default() += missed as f64;
        }
        by_chip
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::Agent;
    use crate::policy::Tuning;

    /// The first hours of a day: reproducible, nothing broken, and laptops cooler than with least-busy routing.
    #[test]
    fn morning_run_is_deterministic_and_keeps_invariants() {
        let hour = Hour::fitted(0);
        let morning = |policy| {
            let tuning = Tuning::BEST;
            let case = Case { agent: Agent::Dense, rules: None, policy, tuning, load: 70, seed: 5, hours: 2 };
            let mut figures = run(case, &hour).unwrap();
            figures.speed = 0.0;
            figures
        };
        let ours = morning(Policy::Pomona);
        let again = serde_json::to_string(&morning(Policy::Pomona)).unwrap();
        assert_eq!(serde_json::to_string(&ours).unwrap(), again);
        assert_eq!(ours.broken, 0, "{:?}", ours.first_broken);
        assert!(ours.aggregate_tok_s > 0.0 && ours.asked_minutes > 10.0, "{ours:?}");
        let busy = morning(Policy::LeastBusy);
        assert!(ours.hot_with_aggregate_s < 0.5 * busy.hot_with_aggregate_s, "{ours:?} {busy:?}");
        assert!(ours.missed_minutes < busy.missed_minutes, "{ours:?} {busy:?}");
    }
}
