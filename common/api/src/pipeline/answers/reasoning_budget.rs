//! A budget of tokens for reasoning. The generation is stopped at the budget, and resumed with the mark that ends the
//! reasoning as if the model had written it. Every node from 0.1.0 on resumes answers, as it does after a failover.

use pomona_common::Request;

/// The budget of one answer, until it is spent.
#[derive(Debug)]
pub(crate) struct ReasoningBudget {
    tokens: u32,
    /// The answer so far is in `resume`.
    request: Request,
}

impl ReasoningBudget {
    pub(crate) fn new(tokens: u32, request: Request) -> Self {
        Self { tokens, request }
    }

    pub(crate) fn push(&mut self, token: u32) {
        self.request.resume.push(token);
    }

    pub(crate) fn is_spent(&self, reasoning_tokens: u32) -> bool {
        reasoning_tokens >= self.tokens
    }

    /// The request that continues after `mark`; `None` if `max_tokens` leaves no room for an answer.
    pub(crate) fn continuation(self, mark: &[u32]) -> Option<Request> {
        let mut request = self.request;
        request.resume.extend(mark);
        (!mark.is_empty() && request.resume.len() < request.max_tokens as usize).then_some(request)
    }
}
