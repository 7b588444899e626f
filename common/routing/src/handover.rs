//! Decides the steps by which a running answer moves to a better target.
//!
//! A short context switches at once. A long one would pause for as long as its KV takes to fetch or prefill, so the
//! target first gets a *warm-up*: prompt and answer so far, for one token that is discarded. The source generates
//! meanwhile. Then the answer switches to that same node, which has only the newest tokens left to prefill.

use std::time::Duration;

use pomona_common::{NodeId, Request, Reuse, Seek, Task, limits};

/// Tokens that the target may still lack at the switch: a third of a second at 200 tokens a second of prefill.
const MAX_LAG_TOKENS: usize = 64;

/// A warm-up that has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WarmUp {
    pub node: NodeId,
    /// Tokens of the answer that it covered.
    pub tokens: usize,
    pub reuse: Reuse,
}

/// The progress of one move.
#[derive(Debug, Clone, Default)]
pub struct Handover {
    /// Warm-ups that have finished or failed.
    warm_ups: u32,
    /// The last one that finished, with the reuse of the earlier ones at its node.
    last: Option<WarmUp>,
    /// Whether the next request has to go to that node.
    is_pinned: bool,
}

impl Handover {
    /// The next request to other targets: a warm-up or the rest of the answer, as its task says.
    pub fn next_request(&self, rest: &Request) -> Request {
        let mut request = rest.clone();
        // Both bounds were for leaving an earlier target.
        (request.hints.finish_within_ms, request.hints.prefill_within_ms) = (None, None);
        let warmed = self.last.filter(|_| self.is_pinned);
        let node = warmed.map(|warmed| warmed.node);
        request.seek = node.map_or(Seek::Better, Seek::At);
        let answered = rest.resume.len();
        let is_ready = warmed.is_some_and(|warmed| answered <= warmed.tokens + MAX_LAG_TOKENS);
        if is_ready || answered == 0 || !rest.has_long_context() || self.warm_ups >= limits::WARM_UPS {
            return request;
        }
        // The switch needs a token to feed even if the source is paused: recurrent state cannot be cut back. One token
        // stays in any case, because nodes judge the service level of requests without any.
        request.resume.truncate((answered - 1).max(1));
        request.max_tokens = rest.max_tokens.min(request.resume.len() as u32 + 1);
        request.task = Task::WarmUp { max_tokens: rest.max_tokens };
        request
    }

    /// The request that leaves the silent engine of `node`. Such an engine neither generates during a warm-up nor
    /// serves its KV.
    pub fn rescue(rest: &Request, node: NodeId, kill_in: Duration) -> Request {
        let mut request = Request { seek: Seek::Better, ..rest.clone() };
        request.hints.finish_within_ms = None;
        request.hints.prefill_within_ms = Some(u32::try_from(kill_in.as_millis()).unwrap_or(u32::MAX));
        request.hints.has_left_silent_engine = true;
        request.hints.excluded.push(node);
        request
    }

    pub fn on_warmed(&mut self, warm_up: WarmUp) {
        let reuse = with_restored(self.reuse_at(warm_up.node), warm_up.reuse);
        self.last = Some(WarmUp { reuse, ..warm_up });
        self.is_pinned = true;
        self.warm_ups += 1;
    }

    /// A warm-up was granted, but did not finish.
    pub fn on_failed(&mut self) {
        self.is_pinned = false;
        self.warm_ups += 1;
    }

    /// No target took the request, or it is no longer needed.
    pub fn on_refused(&mut self) {
        self.is_pinned = false;
    }

    /// Tokens that the warm-ups at a node took from its disk and from other nodes.
    pub fn reuse_at(&self, node: NodeId) -> Reuse {
        let last = self.last.filter(|last| last.node == node);
        last.map_or_else(Reuse::default, |last| last.reuse)
    }
}

/// Adds the tokens that a warm-up took from the disk and from other nodes.
pub(crate) fn with_restored(reuse: Reuse, warm_up: Reuse) -> Reuse {
    Reuse {
        disk_tokens: reuse.disk_tokens.saturating_add(warm_up.disk_tokens),
        peer_tokens: reuse.peer_tokens.saturating_add(warm_up.peer_tokens),
        ..reuse
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RACK: NodeId = NodeId::from_bits(2);
    const MAX_TOKENS: u32 = 4000;

    fn rest(prompt: u32, answered: u32) -> Request {
        Request {
            prompt: (0..prompt).collect(),
            resume: (0..answered).collect(),
            max_tokens: MAX_TOKENS,
            ..Request::new("m".parse().unwrap())
        }
    }

    fn warm_up_at(node: Option<NodeId>) -> (Task, Seek) {
        (Task::WarmUp { max_tokens: MAX_TOKENS }, node.map_or(Seek::Better, Seek::At))
    }

    fn purpose(request: &Request) -> (Task, Seek) {
        (request.task.clone(), request.seek)
    }

    fn warmed(node: NodeId, tokens: usize, peer_tokens: u32) -> WarmUp {
        let reuse = Reuse { peer_tokens, ..Reuse::default() };
        WarmUp { node, tokens, reuse }
    }

    #[test]
    fn only_a_begun_answer_with_a_long_context_gets_a_warm_up() {
        let scored = Request { task: Task::Score, ..rest(8000, 9) };
        for rest in [rest(1000, 23), rest(8000, 0), scored] {
            let request = Handover::default().next_request(&rest);
            let seek = Seek::Better;
            assert_eq!(request, Request { seek, ..rest });
        }
        for (answered, resumed) in [(24, 23), (2, 1), (1, 1)] {
            let request = Handover::default().next_request(&rest(1024 - answered, answered));
            assert_eq!(purpose(&request), warm_up_at(None));
            assert_eq!((request.resume.len(), request.max_tokens), (resumed, resumed as u32 + 1));
        }
    }

    #[test]
    fn the_bound_of_an_earlier_move_does_not_pin_an_answer() {
        let mut rest = rest(8000, 9);
        rest.hints.finish_within_ms = Some(1);
        let request = Handover::default().next_request(&rest);
        assert_eq!(request.hints.finish_within_ms, None);
    }

    #[test]
    fn warm_ups_repeat_at_one_node_while_it_lags_and_up_to_their_limit() {
        let mut handover = Handover::default();
        handover.on_warmed(warmed(RACK, 100, 8000));
        assert_eq!(purpose(&handover.next_request(&rest(8000, 164))), (Task::Generate, Seek::At(RACK)));
        for round in 1..limits::WARM_UPS {
            assert_eq!(purpose(&handover.next_request(&rest(8000, 3000))), warm_up_at(Some(RACK)), "{round}");
            handover.on_warmed(warmed(RACK, 200, 10));
        }
        let switch = handover.next_request(&rest(8000, 3000));
        assert_eq!((switch.seek, switch.max_tokens), (Seek::At(RACK), MAX_TOKENS));
        assert_eq!(handover.reuse_at(RACK).peer_tokens, 8020);
        assert!(handover.reuse_at(NodeId::from_bits(3)).is_empty());
    }

    #[test]
    fn a_refusal_frees_the_choice_of_node_and_failures_end_in_a_plain_switch() {
        let mut handover = Handover::default();
        handover.on_warmed(warmed(RACK, 100, 0));
        for _ in 0..10 {
            handover.on_refused();
        }
        for _ in 1..limits::WARM_UPS {
            assert_eq!(purpose(&handover.next_request(&rest(8000, 101))), warm_up_at(None));
            handover.on_failed();
        }
        assert_eq!(purpose(&handover.next_request(&rest(8000, 101))), (Task::Generate, Seek::Better));
    }
}
