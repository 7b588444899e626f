//! Remembers the last turn of recent conversations, to recognise their next turn and to know where their KV cache is.

use std::sync::Arc;
use std::time::Duration;

use pomona_common::{CacheScope, ModelName, Request};
use pomona_routing::affinity::PREFIX_TTL;

const MAX_CONVERSATIONS: usize = 128;
/// Tokens of all remembered prompts: 16 MB, or 40 conversations of 100,000 tokens.
const MAX_TOKENS: usize = 4_000_000;

/// The prompt of one turn.
#[derive(Debug, Clone)]
pub(super) struct Turn {
    model: ModelName,
    scope: CacheScope,
    prompt: Arc<[u32]>,
    /// Length of the prefix that all later turns repeat.
    stable: usize,
    /// Whether messages follow the last user message, as the results of tools do.
    is_in_tool_loop: bool,
}

impl Turn {
    pub(super) fn of(request: &Request) -> Self {
        let (stable, is_in_tool_loop) = match request.hints.boundaries[..] {
            // Templates drop the reasoning after the last user message when the next one comes.
            [_, question, _] => (question as usize, true),
            [.., last] => (last as usize, false),
            [] => (request.prompt.len(), false),
        };
        Self {
            model: request.model.clone(),
            scope: request.cache_scope(),
            prompt: request.prompt.clone(),
            stable,
            is_in_tool_loop,
        }
    }

    /// Tokens shared with an earlier turn, if this one continues it. A common system prompt is not enough.
    fn continues(&self, earlier: &Self) -> Option<usize> {
        let stable = earlier.prompt.get(..earlier.stable).filter(|stable| !stable.is_empty())?;
        let is_same_scope = self.model == earlier.model && self.scope == earlier.scope;
        (is_same_scope && self.prompt.starts_with(stable)).then(|| {
            let rest = self.prompt.iter().zip(earlier.prompt.iter()).skip(stable.len());
            stable.len() + rest.take_while(|(now, before)| now == before).count()
        })
    }
}

/// Where a turn ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Local,
    /// Here, and it kept the laptop over its budget.
    OverBudget,
    Offloaded,
}

/// What earlier turns mean for a new one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct History {
    /// Tokens of the prompt that the local engine has prefilled before.
    pub(super) cached_here: u32,
    /// Whether its cache is on another node, or should be from now on.
    pub(super) belongs_elsewhere: bool,
}

#[derive(Debug)]
struct Conversation {
    turn: Turn,
    outcome: Outcome,
    ended: Duration,
    /// Outlasts a local turn, so that a rack that was full once gets the conversation back.
    offloaded: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Conversations(Vec<Conversation>);

impl Conversations {
    pub(super) fn history(&self, turn: &Turn, is_hot: bool, now: Duration) -> History {
        let Some((index, shared)) = self.find(turn, now) else {
            return History::default();
        };
        let known = &self.0[index];
        let has_grown = turn.prompt.len() > known.turn.prompt.len();
        // A person's chat lets the laptop cool between its turns.
        let keeps_hot = has_grown && (is_hot || turn.is_in_tool_loop);
        History {
            cached_here: match known.outcome {
                Outcome::Local | Outcome::OverBudget => u32::try_from(shared).unwrap_or(u32::MAX),
                Outcome::Offloaded => 0,
            },
            belongs_elsewhere: known.offloaded.is_some_and(|at| is_fresh(at, now))
                || (known.outcome == Outcome::OverBudget && keeps_hot),
        }
    }

    /// Records a turn that has ended, in place of the one before it.
    pub(super) fn record(&mut self, turn: Turn, outcome: Outcome, now: Duration) {
        let before = self.find(&turn, now).map(|(index, _)| self.0.swap_remove(index));
        let offloaded = match outcome {
            Outcome::Offloaded => Some(now),
            Outcome::Local | Outcome::OverBudget => before.and_then(|before| before.offloaded),
        };
        self.0.push(Conversation { turn, outcome, ended: now, offloaded });
        // The shortest go first: they are cheap to prefill again, and an editor's completions displace no agent.
        self.0.sort_by_key(|known| std::cmp::Reverse((known.turn.prompt.len(), known.ended)));
        self.0.truncate(MAX_CONVERSATIONS);
        let mut tokens = 0;
        self.0.retain(|known| {
            tokens += known.turn.prompt.len();
            tokens <= MAX_TOKENS
        });
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|known| is_fresh(known.ended, now));
    }

    /// The conversation that shares most with a turn, and the shared tokens.
    fn find(&self, turn: &Turn, now: Duration) -> Option<(usize, usize)> {
        let fresh = self.0.iter().enumerate().filter(|(_, known)| is_fresh(known.ended, now));
        let matches = fresh.filter_map(|(index, known)| Some((index, turn.continues(&known.turn)?)));
        matches.max_by_key(|(_, shared)| *shared)
    }
}

fn is_fresh(at: Duration, now: Duration) -> bool {
    now.saturating_sub(at) < PREFIX_TTL
}
