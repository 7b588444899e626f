//! The team's coding agents: each asks its own laptop's endpoint, one turn after the other.

use pomona_common::{ModelName, NodeId};

use crate::day::conversation::Conversation;
use crate::day::fleet::PEOPLE;
use crate::day::people::Day;
use crate::wire::Id;
use crate::world::World;
use crate::world::client::{Client, End};

/// Agents that each person runs at once.
const AGENTS: [u64; PEOPLE] = [1, 1, 1, 3, 1, 1, 1, 1];
/// Milliseconds until a turn that failed is asked again.
const RETRY_DELAY_MS: u64 = 5_000;
/// Milliseconds after a lid opens, and before it closes, in which no turn runs.
const LID_MARGIN_MS: u64 = 5_000;

/// A turn that was answered, or was still waited for when the day ended.
#[derive(Debug, Clone, Copy)]
pub struct Turn {
    /// From the request to the last token, with failed tries, and without the time in which the lid was closed.
    pub took_ms: u64,
    pub cached: u32,
    pub prompt: u32,
    pub made_by: Option<NodeId>,
}

struct Agent {
    owner: usize,
    conversation: Conversation,
    /// When it asks next, in milliseconds of the world.
    due: u64,
    /// The number of its running answer, and the prompt's tokens.
    running: Option<(u64, u32)>,
    /// Milliseconds of the current turn's earlier tries.
    waited: u64,
}

pub struct Agents {
    model: ModelName,
    agents: Vec<Agent>,
    turns: Vec<Turn>,
    /// Tries that ended in an error.
    pub failed: usize,
}

impl Agents {
    /// The day begins at `began` in the world.
    pub fn new(seed: u64, model: ModelName, people: &[Day], began: u64) -> Self {
        let mut agents = Vec::new();
        for (owner, (count, day)) in AGENTS.into_iter().zip(people).enumerate() {
            let arrives = began + day.open.first().map_or(0, |(from, _)| *from);
            for _ in 0..count {
                let mut conversation = Conversation::new((seed << 16) + agents.len() as u64);
                agents.push(Agent {
                    owner,
                    due: arrives + conversation.pause(),
                    conversation,
                    running: None,
                    waited: 0,
                });
            }
        }
        Self { model, agents, turns: Vec::new(), failed: 0 }
    }

    /// Asks the turns that are due, and gives up those of people who close their lids. `at` is the time of the day.
    pub fn act(&mut self, world: &mut World, people: &[Day], at: u64) {
        for agent in &mut self.agents {
            let around = [at.saturating_sub(LID_MARGIN_MS), at + LID_MARGIN_MS];
            let is_open = around.into_iter().all(|at| people[agent.owner].is_open(at));
            match agent.running {
                Some((number, _)) if !is_open => world.give_up(number),
                None if is_open && agent.due <= world.now => {
                    let request = agent.conversation.request(self.model.clone());
                    let prompt = request.prompt.len() as u32;
                    let number = world.ask(Id::Node(agent.owner), request, None);
                    agent.running = number.map(|number| (number, prompt));
                }
                _ => {}
            }
        }
    }

    /// Takes the end of an answer, if it is an agent's.
    pub fn on_end(&mut self, number: u64, client: &Client, now: u64) {
        let is_its = |agent: &&mut Agent| agent.running.is_some_and(|(other, _)| other == number);
        let Some(agent) = self.agents.iter_mut().find(is_its) else {
            return;
        };
        let prompt = agent.running.take().map_or(0, |(_, prompt)| prompt);
        if client.end == Some(End::Finished) {
            self.turns.push(Turn {
                took_ms: std::mem::take(&mut agent.waited) + client.last - client.asked,
                cached: client.cached,
                prompt,
                made_by: client.made_by,
            });
            agent.due = client.last + agent.conversation.advance();
            return;
        }
        agent.waited += now - client.asked;
        if client.end != Some(End::GivenUp) {
            self.failed += 1;
            agent.waited += RETRY_DELAY_MS;
            agent.due = now + RETRY_DELAY_MS;
        }
        if client.end == Some(End::TooLarge) {
            agent.conversation.start_over();
        }
    }

    /// All turns. Unfinished ones count with their time so far, so that a starved agent shows.
    pub fn turns(&self, world: &World) -> Vec<Turn> {
        let unfinished = self.agents.iter().filter_map(|agent| {
            let client = agent.running.and_then(|(number, _)| world.clients.get(&number));
            let took_ms = agent.waited + client.map_or(0, |client| world.now - client.asked);
            (took_ms > 0).then_some(Turn { took_ms, cached: 0, prompt: 0, made_by: None })
        });
        self.turns.iter().copied().chain(unfinished).collect()
    }
}
