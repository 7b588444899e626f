//! Orders standby copies: one at a time from each machine, and of each conversation only the latest turn.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, Hints, NodeId, Request, Seek, Task};

/// Time without a next turn after which a copy is [final](DueCopy::is_final). A node writes its own tails then too.
pub const IDLE_TIME: Duration = Duration::from_secs(50);
/// Waiting turns, each with its prompt: 50 MB at 100,000 tokens. The oldest is dropped.
pub(super) const MAX_WAITING: usize = 128;
/// Longest wait of a turn: twice the longest transfer.
pub(super) const MAX_WAIT: Duration = Duration::from_hours(1);

/// A finished turn, and the node that has its KV.
#[derive(Debug, Clone, PartialEq)]
pub struct Turn {
    /// The answer is in `resume`.
    pub request: Request,
    pub holder: NodeId,
    /// The node whose endpoint took the request; `None` for a coordinator's.
    pub ingress: Option<NodeId>,
    /// Whether the holder has asked for the copy.
    pub is_asked: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct DueCopy {
    pub turn: Turn,
    /// Whether the conversation is idle, so that its states and windows are worth their writes.
    pub is_final: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyOutcome {
    /// The turn is copied, or never will be.
    Done,
    /// The copy was deferred or has failed. It is repeated once, when the conversation is idle.
    Pending,
}

/// Times are of one clock.
#[derive(Debug, Default)]
pub struct CopyQueue {
    /// In the order of arrival.
    waiting: Vec<Entry>,
    /// By holder, each with its repetition unless it is final or a later turn has come.
    running: BTreeMap<NodeId, Option<Entry>>,
}

#[derive(Debug)]
struct Entry {
    turn: Turn,
    ended: Duration,
    due: Duration,
}

impl DueCopy {
    /// The request for the target.
    pub fn request(&self) -> Request {
        let turn = &self.turn.request;
        Request {
            task: Task::Copy { source: self.turn.holder },
            class: Class::Background,
            // The target's context has to hold only what is there.
            max_tokens: turn.resume.len() as u32 + 1,
            seek: Seek::Any,
            hints: Hints {
                boundaries: turn.hints.boundaries.clone(),
                is_final_copy: self.is_final,
                origin: turn.hints.origin,
                ..Hints::default()
            },
            ..turn.clone()
        }
    }
}

impl CopyQueue {
    /// Adds a turn that has just ended, in place of its conversation's earlier ones.
    pub fn push(&mut self, mut turn: Turn, now: Duration) {
        // KV is named by tokens alone, and the files are megabytes.
        turn.request.images = Vec::new();
        turn.request.grammar = None;
        let is_replaced = |entry: &Entry| continues(&turn.request, &entry.turn.request);
        for repetition in self.running.values_mut() {
            repetition.take_if(|entry| is_replaced(entry));
        }
        // It inherits their place, or a fast agent would never get its turn.
        let mut due = now;
        self.waiting.retain(|entry| {
            let stays = !is_replaced(entry);
            if !stays {
                due = due.min(entry.due);
            }
            stays
        });
        self.add(Entry { turn, ended: now, due });
    }

    /// Starts the copy that has been due the longest, of those whose holder is free. It has to be [finished](Self::finish).
    pub fn next(&mut self, now: Duration) -> Option<DueCopy> {
        self.waiting.retain(|entry| now < entry.ended + MAX_WAIT);
        let (index, _) = self.first().filter(|(_, due)| *due <= now)?;
        let entry = self.waiting.remove(index);
        let idle_at = entry.ended + IDLE_TIME;
        let copy = DueCopy { turn: entry.turn.clone(), is_final: now >= idle_at };
        let repetition = (!copy.is_final).then_some(Entry { due: idle_at, ..entry });
        self.running.insert(copy.turn.holder, repetition);
        Some(copy)
    }

    /// Ends the running copy of a holder.
    pub fn finish(&mut self, holder: NodeId, outcome: CopyOutcome) {
        if let Some(repetition) = self.running.remove(&holder).flatten()
            && outcome == CopyOutcome::Pending
        {
            self.add(repetition);
        }
    }

    /// When the next copy is due, unless a turn or a copy ends before.
    pub fn next_due(&self) -> Option<Duration> {
        self.first().map(|(_, due)| due)
    }

    fn first(&self) -> Option<(usize, Duration)> {
        let entries = self.waiting.iter().enumerate();
        entries
            .filter(|(_, entry)| !self.running.contains_key(&entry.turn.holder))
            .map(|(index, entry)| (index, entry.due))
            .min_by_key(|(_, due)| *due)
    }

    fn add(&mut self, entry: Entry) {
        if self.waiting.len() == MAX_WAITING {
            self.waiting.remove(0);
        }
        self.waiting.push(entry);
    }
}

/// Whether `later` belongs to the conversation of `earlier`. A new question may rewrite the tool loop before it.
fn continues(later: &Request, earlier: &Request) -> bool {
    let (question_end, prompt_end) = message_ends(earlier);
    let shared = if message_ends(later).0 > question_end { question_end } else { prompt_end };
    (&later.model, later.cache_scope()) == (&earlier.model, earlier.cache_scope())
        && later.prompt.starts_with(&earlier.prompt[..shared])
}

/// The ends of the last user message and of the last message, in tokens. Those of a plain completion are guessed.
fn message_ends(request: &Request) -> (usize, usize) {
    let (boundaries, tokens) = (&request.hints.boundaries, request.prompt.len());
    let within = |at: &u32| tokens.min(*at as usize);
    let last = boundaries.last().map_or(tokens - tokens / 16, within);
    (boundaries.get(1).map_or(last, within), last)
}
