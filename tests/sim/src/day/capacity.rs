//! Capacity for aggregate load: the tokens a second that the machines sustain with no interactive load, each within its
//! power budget. It ignores closed lids, builds and calls, so a day has less than that.

use std::collections::{BTreeMap, VecDeque};

use pomona_common::Class;
use pomona_tests::Random;

use crate::day::fleet::Machine;
use crate::day::traces::{Recorded, tokens};
use crate::engine::{Engine, Requester};
use crate::models::Agent;
use crate::world::client::ClientRequest;

/// Simulated milliseconds for which a machine is kept busy, after a time in which it warms up.
const WARM_UP_MS: u64 = 600_000;
const BUSY_MS: u64 = 1_800_000;
const TICK: u64 = 1_000;

/// Concurrent conversations of a machine: the same for all policies, whatever their tuning.
const CONVERSATIONS: u32 = 4;

/// Capacity of one machine with these conversations. One that would get too warm works for a share of the time.
pub fn of_machine(machine: &Machine, agent: Agent, talks: &[Vec<&Recorded>], random: &mut Random) -> f64 {
    let (mut mac, model) = (machine.mac.clone(), agent.record());
    let mut knobs = machine.knobs.clone();
    knobs.batch.max_slots = CONVERSATIONS;
    let mut engine = Engine::new(knobs, 0);
    engine.add_model(&model);
    // What is left of each conversation, by the number of the turn under way.
    let mut under_way: BTreeMap<u64, VecDeque<&Recorded>> = BTreeMap::new();
    let (mut asked, mut joules, mut before) = (0, 0.0, 0);
    for now in (TICK..WARM_UP_MS + BUSY_MS).step_by(TICK as usize) {
        let is_made = |number: &u64| engine.makes((Requester::Here, *number)).is_some();
        let (made, ended): (BTreeMap<_, _>, BTreeMap<_, _>) =
            under_way.into_iter().partition(|(number, _)| is_made(number));
        under_way = made;
        let mut go_on = ended.into_values().filter(|left| !left.is_empty());
        while under_way.len() < CONVERSATIONS as usize {
            let mut turns = go_on.next().unwrap_or_else(|| {
                let talk = &talks[random.between(0, talks.len() as u64) as usize];
                talk.iter().copied().collect()
            });
            let Some(request) = turns.pop_front() else {
                break;
            };
            asked += 1;
            under_way.insert(asked, turns);
            let request =
                ClientRequest::new(model.name.clone(), Class::Batch, tokens(request), request.answer);
            engine.start((Requester::Here, asked), request.numbered(asked));
        }
        engine.advance(&mac, now * 1000);
        let (spent, _) = engine.take_spent();
        mac.pass(TICK, spent);
        if now < WARM_UP_MS {
            before = engine.tokens[Class::Batch];
        } else {
            joules += spent;
        }
    }
    let seconds = BUSY_MS as f64 / 1000.0;
    let tokens = (engine.tokens[Class::Batch] - before) as f64 / seconds;
    let share = machine.comfort.map_or(1.0, |comfort| {
        let room = f64::from(comfort.get()) - mac.kind.idle_w.value;
        (room / (joules / seconds)).clamp(0.0, 1.0)
    });
    tokens * share
}
