//! The turns of one coding agent. No record of agents is at hand, so these are rules of ours.
//!
//! A person gives a task, the agent calls tools until it is done, and the person reads. What an agent asks next depends
//! only on its seed, never on the cluster's speed.

use std::iter::repeat_n;

use pomona_common::{Class, ModelName};
use pomona_tests::Random;

use crate::day::traces::{LogNormal, length};
use crate::tokens;
use crate::world::client::ClientRequest;

/// Claude Code's prompt before the first word has 13,000 tokens. Most of it is the same for the whole team.
const TEAM_TOKENS: usize = 12_000;
const PROJECT_TOKENS: usize = 1_000;
/// Context at which a conversation is summarised, and the length of the summary.
const MAX_CONTEXT: usize = 100_000;
const SUMMARY_TOKENS: u32 = 2_000;
/// The template's tokens that open an answer.
const OPENING_TOKENS: usize = 5;
/// Mean number of turns in a task, and of tasks in a conversation.
const TURNS: u64 = 15;
const TASKS: u64 = 3;
/// Tokens. A tool's result has 700 on average; answers are those of Azure's conversation trace.
const QUESTION: LogNormal = (4.6, 1.0, 5_000);
const RESULT: LogNormal = (5.7, 1.3, 20_000);
const ANSWER: LogNormal = (5.02, 0.86, 1_000);
/// Milliseconds: medians of 2 seconds for a tool, and of 4 minutes between two tasks.
const TOOL_MS: LogNormal = (7.6, 1.2, 180_000);
const PAUSE_MS: LogNormal = (12.4, 1.0, 3_600_000);

pub struct Conversation {
    random: Random,
    project: u32,
    prompt: Vec<u32>,
    question_end: usize,
    /// Tokens of reasoning since the question: half of each answer.
    reasoning: usize,
    answer: u32,
}

impl Conversation {
    pub fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut conversation = Self {
            project: random.draw() as u32,
            random,
            prompt: Vec::new(),
            question_end: 0,
            reasoning: 0,
            answer: 0,
        };
        conversation.start_over();
        conversation
    }

    /// The current turn.
    pub fn request(&self, model: ModelName) -> ClientRequest {
        let last_end = self.prompt.len() - OPENING_TOKENS;
        let mut boundaries = vec![TEAM_TOKENS + PROJECT_TOKENS, self.question_end, last_end];
        boundaries.dedup();
        ClientRequest {
            boundaries: boundaries.into_iter().map(|at| at as u32).collect(),
            ..ClientRequest::new(model, Class::Interactive, self.prompt.clone(), self.answer)
        }
    }

    /// Goes on to the next turn, and returns the milliseconds until it is asked.
    pub fn advance(&mut self) -> u64 {
        if self.answer == SUMMARY_TOKENS {
            self.begin(SUMMARY_TOKENS);
            return 0;
        }
        let seed = tokens::seed(&self.prompt);
        self.prompt.extend((0..self.answer).map(|i| tokens::token(seed, i)));
        self.reasoning += self.answer as usize / 2;
        if !self.random.one_in(TURNS) {
            self.call_tool();
            return length(&mut self.random, TOOL_MS).into();
        }
        if self.random.one_in(TASKS) {
            self.start_over();
        } else {
            self.follow_up();
        }
        self.pause()
    }

    /// Milliseconds before a task.
    pub fn pause(&mut self) -> u64 {
        length(&mut self.random, PAUSE_MS).into()
    }

    /// Begins a new conversation.
    pub fn start_over(&mut self) {
        let question = length(&mut self.random, QUESTION);
        self.begin(question);
    }

    /// Adds a tool's result.
    pub fn call_tool(&mut self) {
        let result = length(&mut self.random, RESULT);
        self.add_message(result);
        if self.prompt.len() > MAX_CONTEXT {
            self.answer = SUMMARY_TOKENS;
        }
    }

    /// Asks a new question. Qwen's template then drops the reasoning since the last one, so all that follows it changes.
    fn follow_up(&mut self) {
        let rewritten = self.prompt.len() - self.question_end - self.reasoning;
        self.prompt.truncate(self.question_end);
        let question = length(&mut self.random, QUESTION);
        self.ask(rewritten as u32 + question);
    }

    fn begin(&mut self, question: u32) {
        let system = repeat_n(1, TEAM_TOKENS).chain(repeat_n(self.project, PROJECT_TOKENS));
        self.prompt = system.collect();
        self.ask(question);
    }

    fn ask(&mut self, tokens: u32) {
        (self.question_end, self.reasoning) = (self.prompt.len() + tokens as usize, 0);
        self.add_message(tokens);
    }

    fn add_message(&mut self, tokens: u32) {
        let id = self.random.draw() as u32;
        self.prompt.extend(repeat_n(id, tokens as usize).chain(repeat_n(2, OPENING_TOKENS)));
        self.answer = length(&mut self.random, ANSWER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::Agent;

    #[test]
    fn prompts_range_from_13_000_to_100_000_tokens_and_mostly_continue() {
        let mut conversation = Conversation::new(1);
        let (mut lengths, mut continued) = (Vec::new(), 0);
        for _ in 0..2000 {
            let before = conversation.request(Agent::Large.record().name);
            assert!(before.boundaries.is_sorted(), "{:?}", before.boundaries);
            conversation.advance();
            continued += usize::from(conversation.prompt.starts_with(&before.prompt));
            lengths.push(before.prompt.len());
        }
        lengths.sort_unstable();
        let (least, median, most) = (lengths[0], lengths[1000], lengths[1999]);
        assert!(least > 13_000 && (25_000..60_000).contains(&median), "{least}, {median}");
        assert!((MAX_CONTEXT..130_000).contains(&most), "{most}");
        assert!((1750..1950).contains(&continued), "{continued}");
    }
}
