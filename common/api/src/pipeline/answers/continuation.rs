//! Continues an answer behind the mark that ends its reasoning, as if the model had written it: at a budget of tokens, or
//! where the model ends without closing its reasoning. Nodes resume such answers, as after a failover.

use pomona_common::{Request, Task};

/// The means to continue one answer, once.
#[derive(Debug)]
pub(crate) struct Continuation {
    /// Most tokens of reasoning.
    budget: Option<u32>,
    /// The answer so far is in `resume`.
    request: Request,
}

impl Continuation {
    pub(crate) fn new(budget: Option<u32>, request: Request) -> Self {
        Self { budget, request }
    }

    pub(crate) fn push(&mut self, token: u32) {
        self.request.resume.push(token);
    }

    pub(crate) fn is_budget_spent(&self, reasoning_tokens: u32) -> bool {
        self.budget.is_some_and(|budget| reasoning_tokens >= budget)
    }

    /// The request that continues after `mark`; `None` if `max_tokens` leaves no room for an answer.
    pub(crate) fn after(self, mark: &[u32]) -> Option<Request> {
        let mut request = self.request;
        request.resume.extend(mark);
        if request.task == Task::Score {
            // The first generation has scored the prompt.
            request.task = Task::Generate;
        }
        (!mark.is_empty() && request.resume.len() < request.max_tokens as usize).then_some(request)
    }
}
