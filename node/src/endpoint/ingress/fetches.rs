//! Fetches the tokenizers of models that are stored elsewhere.

use pomona_common::protocol::control::TextBundle;
use pomona_common::{Class, Failure, ModelName};
use pomona_link::Session;
use pomona_node_decide::{IngressTarget, LocalModel};

use super::Ingress;

impl Ingress {
    /// Fetches the tokenizer and chat template.
    pub(crate) async fn fetch_text(&self, model: &ModelName) -> Result<TextBundle, Failure> {
        let mut bundle = self.ask_for_text(model).await;
        if bundle.is_none() && self.coordinators.may_have_stalled() {
            bundle = self.ask_for_text(model).await;
        }
        bundle.ok_or_else(|| self.not_in_reach(model))
    }

    async fn ask_for_text(&self, model: &ModelName) -> Option<TextBundle> {
        for (number, session) in self.nearest_coordinators().await {
            match pomona_dispatch::fetch_text(&session, model).await {
                Ok(bundle) => return Some(bundle),
                Err(error) => {
                    tracing::warn!(coordinator = number, %error, lasting = true, "failed to fetch the tokenizer")
                }
            }
        }
        None
    }

    /// The connected coordinators by number, nearest first. Waits for one that may only have stalled.
    pub(super) async fn nearest_coordinators(&self) -> Vec<(u64, Session)> {
        self.coordinators.await_stalled().await;

        let attempts = self.attempts(Class::Interactive, LocalModel::Absent, &[]);
        let sessions = attempts.into_iter().filter_map(|attempt| match attempt.target {
            IngressTarget::Coordinator(number) => Some((number, self.coordinators.session(number)?)),
            IngressTarget::Here => None,
        });
        sessions.collect()
    }
}
