//! An endpoint's memory of the prompts that lost their engines, since a client's retry is a new request.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use pomona_common::{Failure, NodeId, Request};

/// Longer than the retries of SDKs and agents take.
const MEMORY: Duration = Duration::from_mins(5);
const MAX_PROMPTS: usize = 1024;

/// Oldest loss first.
#[derive(Debug, Default)]
pub struct CrashedPrompts(VecDeque<Losses>);

#[derive(Debug)]
struct Losses {
    digest: u64,
    nodes: Vec<NodeId>,
    /// Whether the prompt has been the only suspect. Other losses may be a bystander's.
    is_suspected: bool,
    latest: Duration,
}

impl CrashedPrompts {
    /// The nodes on which a new request's prompt has lost its engine lately.
    ///
    /// # Errors
    /// The prompt is refused. One node is never enough for that, since it may be the sick one.
    pub fn admit(&mut self, request: &Request, now: Duration) -> Result<Vec<NodeId>, Failure> {
        let Some(losses) = self.position(request, now).map(|index| &self.0[index]) else {
            return Ok(Vec::new());
        };
        losses.refusal(now).map_or_else(|| Ok(losses.nodes.clone()), Err)
    }

    /// Notes the failure with which a node has ended a request, and returns the client's.
    pub fn on_failure(
        &mut self,
        request: &Request,
        node: NodeId,
        failure: Failure,
        now: Duration,
    ) -> Failure {
        let is_suspected = failure == Failure::SuspectedPrompt;
        // A request to another program's server has no tokens to be known by.
        if request.prompt.is_empty() || !(is_suspected || failure == Failure::EngineLost) {
            return failure;
        }

        let position = self.position(request, now);
        // No node can tell a crash after the first token from a bystander's, nor one of an engine that was failing. But a
        // bystander's losses have the bad prompt's between them.
        let is_lone_repeat =
            position.is_some_and(|index| index + 1 == self.0.len()) && !request.hints.is_job_line;
        let known = position.and_then(|index| self.0.remove(index));
        let mut losses =
            known.unwrap_or(Losses { digest: digest(request), nodes: Vec::new(), is_suspected, latest: now });
        losses.is_suspected |= is_lone_repeat;
        // Losses before the suspicion count for nothing: it may have been a bystander then.
        losses.nodes.retain(|other| *other != node && (losses.is_suspected || !is_suspected));
        losses.nodes.push(node);
        (losses.is_suspected, losses.latest) = (losses.is_suspected || is_suspected, now);

        let failure = losses.refusal(now).unwrap_or(Failure::EngineLost);
        self.0.push_back(losses);
        if self.0.len() > MAX_PROMPTS {
            self.0.pop_front();
        }
        failure
    }

    /// Forgets a prompt that was answered.
    pub fn on_answer(&mut self, request: &Request, now: Duration) {
        if let Some(index) = self.position(request, now) {
            self.0.remove(index);
        }
    }

    fn position(&mut self, request: &Request, now: Duration) -> Option<usize> {
        while self.0.pop_front_if(|losses| now >= losses.latest + MEMORY).is_some() {}
        // Usually nothing is remembered, and no prompt is hashed.
        let digest = (!self.0.is_empty()).then(|| digest(request))?;
        self.0.iter().position(|losses| losses.digest == digest)
    }
}

impl Losses {
    fn refusal(&self, now: Duration) -> Option<Failure> {
        let minutes = (self.latest + MEMORY).saturating_sub(now).as_secs().div_ceil(60).max(1) as u32;
        (self.is_suspected && self.nodes.len() >= 2).then_some(Failure::CrashesEngines { minutes })
    }
}

/// Leaves out the seed, which a retry draws anew. Callers whose caches are apart learn nothing of each other's prompts.
fn digest(request: &Request) -> u64 {
    let mut hasher = DefaultHasher::new();
    let Request { model, digests, prompt, grammar, images, .. } = request;
    (model.as_str(), &digests.weights, prompt, grammar, request.cache_scope().number()).hash(&mut hasher);
    images.iter().for_each(|image| image.file.hash(&mut hasher));
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn prompt(token: u32) -> Request {
        Request { prompt: [token].into(), ..Request::new("m".parse().unwrap()) }
    }

    /// Each loss has its node, and whether that suspects the prompt. Another prompt is lost with it. Also returns the last failure.
    fn after(losses: &[(u128, bool)]) -> (CrashedPrompts, Failure) {
        let (mut crashed, mut last) = (CrashedPrompts::default(), Failure::NodeLost);
        for (node, is_suspected) in losses {
            let failure = if *is_suspected { Failure::SuspectedPrompt } else { Failure::EngineLost };
            crashed.on_failure(&prompt(9), NodeId::from_bits(*node), Failure::EngineLost, NOW);
            last = crashed.on_failure(&prompt(1), NodeId::from_bits(*node), failure, NOW);
        }
        (crashed, last)
    }

    #[test]
    fn a_suspected_prompt_is_refused_for_five_minutes_after_its_second_mac() {
        for is_suspected_again in [true, false] {
            let (mut crashed, last) = after(&[(1, true), (2, is_suspected_again)]);
            assert_eq!(last, Failure::CrashesEngines { minutes: 5 });
            assert_eq!(crashed.admit(&prompt(1), MEMORY / 2), Err(Failure::CrashesEngines { minutes: 3 }));

            assert_eq!(crashed.admit(&prompt(2), NOW), Ok(Vec::new()));
            assert_eq!(crashed.admit(&Request { cache_salt: 7, ..prompt(1) }, NOW), Ok(Vec::new()));
            assert_eq!(crashed.admit(&prompt(1), MEMORY), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_prompt_that_alone_loses_its_engines_on_two_macs_is_refused_unless_its_job_bounds_it() {
        for (is_job_line, nodes, is_refused) in
            [(false, [1, 2], true), (false, [1, 1], false), (true, [1, 2], false)]
        {
            let (mut crashed, mut request) = (CrashedPrompts::default(), prompt(1));
            request.hints.is_job_line = is_job_line;
            for node in nodes {
                crashed.on_failure(&request, NodeId::from_bits(node), Failure::EngineLost, NOW);
            }
            assert_eq!(crashed.admit(&request, NOW).is_err(), is_refused);
        }
    }

    #[test]
    fn one_mac_and_a_bystanders_losses_only_steer_the_retry() {
        for (losses, avoided) in [
            (&[(1, true), (1, true), (1, false)][..], &[1][..]),
            (&[(1, false), (2, false), (3, false)], &[1, 2, 3]),
            (&[(1, false), (2, true)], &[2]),
        ] {
            let (mut crashed, last) = after(losses);
            assert_eq!(last, Failure::EngineLost);
            let avoided = avoided.iter().copied().map(NodeId::from_bits).collect();
            assert_eq!(crashed.admit(&prompt(1), NOW), Ok(avoided));

            crashed.on_answer(&prompt(1), NOW);
            assert_eq!(crashed.admit(&prompt(1), NOW), Ok(Vec::new()));
        }
    }
}
