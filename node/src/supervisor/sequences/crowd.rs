//! Names the busiest callers of a node that refuses requests for lack of slots.

use std::cmp::Reverse;

use pomona_common::policy::callers::{REFUSAL_MEMORY, count_by_caller};
use pomona_common::protocol::node_facts::MAX_BUSIEST_CALLERS;
use pomona_common::{CallerId, Class, PerClass, Request};
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Crowd {
    refused_at: PerClass<Option<Instant>>,
}

impl Crowd {
    pub(super) fn note_refusal(&mut self, request: &Request) {
        // A job sends its line again, and an endpoint a later answer, so no client sees those refusals.
        if !request.hints.is_job_line && request.hints.place.is_first() {
            self.refused_at[request.class] = Some(Instant::now());
        }
    }

    /// Counts the requests of the most urgent class that was refused lately.
    pub(super) fn busiest<'a>(&self, requests: impl Iterator<Item = &'a Request>) -> Vec<(CallerId, u32)> {
        let is_refused =
            |class: &Class| self.refused_at[*class].is_some_and(|at| at.elapsed() < REFUSAL_MEMORY);
        let Some(class) = Class::ALL.into_iter().find(is_refused) else {
            return Vec::new();
        };

        let callers = requests.filter(|request| request.class == class).map(Request::caller);
        let mut counts: Vec<_> = count_by_caller(callers).into_iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(*count));
        counts.truncate(MAX_BUSIEST_CALLERS);
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_are_named_only_for_a_while_after_a_clients_refusal() {
        let request = |class, cache_salt| Request { class, cache_salt, ..Request::new("m".parse().unwrap()) };
        let mut line = request(Class::Batch, 3);
        line.hints.is_job_line = true;
        let [colleague, script] = [1, 2].map(|salt| request(Class::Interactive, salt));
        let open = || [&colleague, &script, &script, &line, &line, &line].into_iter();

        let mut crowd = Crowd::default();
        crowd.note_refusal(&line);
        assert_eq!(crowd.busiest(open()), []);

        crowd.note_refusal(&colleague);
        assert_eq!(crowd.busiest(open()), [(CallerId::Key(2), 2), (CallerId::Key(1), 1)]);

        tokio::time::advance(REFUSAL_MEMORY).await;
        assert_eq!(crowd.busiest(open()), []);
    }
}
