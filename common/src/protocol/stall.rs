//! Notices that an answer has stalled, by the events that count as progress.

use std::time::Duration;

use crate::policy::class::Class;
use crate::policy::timeouts::ProgressTimeouts;
use crate::protocol::generation::GenerationEvent;

/// Follows the events of one answer, and tells how long the next sign of progress may take. The caller keeps the time.
#[derive(Debug, Clone)]
pub struct StallDetector {
    timeouts: ProgressTimeouts,
    class: Class,
    /// Prompt and answer so far, which a new target prefills.
    tokens: u32,
    /// Whether the current target has sent nothing since its grant.
    is_silent: bool,
}

impl StallDetector {
    pub const fn new(timeouts: ProgressTimeouts, class: Class, prompt_tokens: u32) -> Self {
        Self { timeouts, class, tokens: prompt_tokens, is_silent: true }
    }

    /// Returns whether the event restarts the timeout.
    pub fn observe(&mut self, event: &GenerationEvent) -> bool {
        let (generated, is_silent) = match event {
            GenerationEvent::Chunk(chunk) => (chunk.tokens.len() as u32, false),
            GenerationEvent::Text(_) | GenerationEvent::Part(_) => (1, false),
            GenerationEvent::Prompt(_)
            | GenerationEvent::Vectors(_)
            | GenerationEvent::Progress
            | GenerationEvent::Prefill { .. }
            | GenerationEvent::Parked { behind: Some(_) }
            | GenerationEvent::Finished { .. }
            | GenerationEvent::Failed(_) => (0, false),
            // After a failover, another target starts to prefill.
            GenerationEvent::Granted | GenerationEvent::GrantedBy(_) | GenerationEvent::GrantedByCloud(_) => {
                (0, true)
            }
            GenerationEvent::Energy(_)
            | GenerationEvent::Reuse(_)
            | GenerationEvent::Looped { .. }
            | GenerationEvent::Parked { behind: None }
            | GenerationEvent::AwaitsStages => return false,
        };
        self.tokens = self.tokens.saturating_add(generated);
        self.is_silent = is_silent;
        true
    }

    /// Time limit from the last restart.
    pub fn limit(&self) -> Duration {
        let unreported = if self.is_silent { self.tokens } else { 0 };
        self.timeouts.of(self.class) + self.timeouts.silent_prefill(unreported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::protocol::generation::{Chunk, Energy};

    #[test]
    fn only_silent_prefills_get_extra_time() {
        let mut detector = StallDetector::new(ProgressTimeouts::default(), Class::Interactive, 100_000);
        assert_eq!(detector.limit().as_secs(), 600 + 4000);
        let chunk = Chunk { position: 0, tokens: vec![7; 250], logprobs: Vec::new() };
        let energy = Energy { joules: 1.0, source: String::new() };
        for (event, restarts, limit_s) in [
            (GenerationEvent::Granted, true, 4600),
            (GenerationEvent::Progress, true, 600),
            (GenerationEvent::Chunk(chunk), true, 600),
            // The new target prefills the answer so far as well.
            (GenerationEvent::GrantedBy(NodeId::from_bits(2)), true, 4610),
            (GenerationEvent::Energy(energy), false, 4610),
            (GenerationEvent::Text("a".into()), true, 600),
        ] {
            assert_eq!(detector.observe(&event), restarts, "{event:?}");
            assert_eq!(detector.limit().as_secs(), limit_s, "{event:?}");
        }
    }
}
