//! Whether a node has KV memory for a prompt now, by its last report.

use pomona_common::machine::report::EngineReport;
use pomona_common::{Class, Request};

/// The KV cache that a prompt needs, with the answer so far.
#[derive(Debug, Clone, Copy)]
pub struct PromptMemory {
    tokens: u64,
    bytes_per_token: u64,
    /// Requests ahead of it whose memory the report does not count yet.
    ahead: u32,
}

impl PromptMemory {
    pub fn of(request: &Request, bytes_per_token: u64) -> Self {
        Self { tokens: (request.prompt.len() + request.resume.len()) as u64, bytes_per_token, ahead: 0 }
    }

    /// The same behind requests that have no memory yet. They are taken to be as long as this one.
    #[must_use]
    pub fn behind(self, ahead: u32) -> Self {
        Self { ahead, ..self }
    }

    pub fn bytes(self) -> u64 {
        self.tokens.saturating_mul(self.bytes_per_token)
    }

    /// Whether it would wait for the memory of running rows. These may include its own last turn, so its `cached` tokens
    /// count once. Never at a node that reports no usable `context`.
    pub fn would_wait(self, engine: &EngineReport, context: Option<u32>, cached: u32) -> bool {
        // Batch is preempted for other classes, so memory that it holds does not count.
        let holds_batch = engine.classes.get(&Class::Batch).is_some_and(|batch| batch.running > 0);
        let added = self.tokens.saturating_sub(cached.into()).saturating_mul(self.bytes_per_token);
        let promised = self.bytes().saturating_mul(self.ahead.into());
        let used = engine.kv_used.saturating_add(promised);
        let exceeds_budget = used.saturating_add(added) > engine.knobs.kv_budget_bytes;
        context.is_some() && !holds_batch && used > 0 && exceeds_budget
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pomona_common::EngineKnobs;
    use pomona_common::machine::report::{ClassReport, EngineBuild};

    use super::*;

    const CONTEXT: Option<u32> = Some(65_536);

    /// An engine with a budget of 60,000 tokens, of which a sequence of `class` holds `running`.
    fn engine(class: Class, running: u64) -> EngineReport {
        let report = ClassReport { running: 1, ..ClassReport::default() };
        EngineReport {
            build: EngineBuild::default(),
            knobs: EngineKnobs { kv_budget_bytes: 60_000 * 8, ..EngineKnobs::default() },
            models: BTreeMap::new(),
            classes: BTreeMap::from([(class, report)]),
            kv_used: running * 8,
            steps: 0,
            step_ms: None,
        }
    }

    fn prompt(tokens: u64) -> PromptMemory {
        PromptMemory { tokens, bytes_per_token: 8, ahead: 0 }
    }

    #[test]
    fn prompt_waits_for_kv_memory_held_by_other_conversations() {
        let waits = |running, tokens, cached| {
            prompt(tokens).would_wait(&engine(Class::Interactive, running), CONTEXT, cached)
        };
        assert!(!waits(46_000, 14_000, 0) && waits(46_001, 14_000, 0));
        assert!(waits(60_000, 14_000, 13_000));
        assert!(!waits(55_000, 56_000, 55_000), "the report is of its own last turn");
        assert!(!waits(0, 61_000, 0), "no row runs");
    }

    #[test]
    fn burst_is_accounted_before_the_next_node_report() {
        let idle = engine(Class::Interactive, 0);
        let waits = |ahead| prompt(13_000).behind(ahead).would_wait(&idle, CONTEXT, 0);
        assert!(!waits(3) && waits(4));
    }

    #[test]
    fn kv_memory_of_batch_and_older_nodes_is_ignored() {
        let waits = |class, context| prompt(14_000).would_wait(&engine(class, 60_000), context, 0);
        assert!(waits(Class::Background, CONTEXT));
        assert!(!waits(Class::Batch, CONTEXT));
        assert!(!waits(Class::Background, None));
    }
}
