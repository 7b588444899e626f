//! Which models, and which of their versions, the node's endpoint offers.

use std::sync::Arc;

use pomona_common::model_versions::TestLoad;
use pomona_common::protocol::join::duplicate_message;
use pomona_common::{Failure, MachineRole, ModelName, ModelRecord, Request};
use pomona_node_decide::LocalModel;

use super::{Ingress, not_loaded};

impl Ingress {
    /// Models that can be requested: this store's, and the cluster's catalogue while a coordinator is in reach.
    pub(crate) fn models(&self) -> Vec<ModelRecord> {
        let mut models = self.store.models().borrow().to_vec();
        models.retain(|own| !self.is_hidden(&own.name));
        if self.coordinators.any() {
            for listed in self.coordinators.catalogue().iter() {
                match models.iter_mut().find(|own| own.name == listed.name) {
                    Some(own) if self.prefers_own(own, listed) => {}
                    Some(own) => own.clone_from(listed),
                    None => models.push(listed.clone()),
                }
            }
            models.sort_by(|a, b| a.name.cmp(&b.name));
        }
        models.retain(|model| !self.is_closed(model));
        models
    }

    pub(crate) fn model(&self, name: &str) -> Option<ModelRecord> {
        let find =
            |models: &[ModelRecord]| models.iter().find(|record| record.name.as_str() == name).cloned();
        let own = find(&self.store.models().borrow());
        let own = own.filter(|own| !self.is_hidden(&own.name));
        let listed = find(&self.coordinators.catalogue()).filter(|_| self.coordinators.any());
        let found = match (own, listed) {
            (Some(own), Some(listed)) if !self.prefers_own(&own, &listed) => Some(listed),
            (own, listed) => own.or(listed),
        };
        found.filter(|model| !self.is_closed(model))
    }

    /// A rented Mac's provider can call this endpoint, so it offers only public models. The cluster's requests do not pass here.
    fn is_closed(&self, model: &ModelRecord) -> bool {
        self.keys.role() == Some(MachineRole::Rented)
            && (self.store.unpublished().has_own_mark(&model.digests.weights)
                || self.coordinators.is_not_public(&model.name))
    }

    /// Whether a stored model's name leads to a private model, until an operator lets it into the catalogue.
    fn hides_private_name(&self, model: &ModelName) -> bool {
        let private = self.keys.private_models();
        if private.is_empty() {
            return false;
        }
        let catalogue = self.instructions.borrow().catalogue.clone();
        pomona_api::hidden_private_model(model, &catalogue, &self.aliases(), &private).is_some()
    }

    /// Turns a coordinator's "unknown model" into a refusal that clients retry, while this endpoint lists the model: the
    /// store is ahead of the catalogue after a pull.
    pub(super) fn retriable_if_listed(&self, failure: Failure, model: &ModelName) -> Failure {
        match failure {
            Failure::UnknownModel { .. } if self.model(model.as_str()).is_some() => {
                not_loaded(model, "the coordinator does not list it; see `pomona status`")
            }
            other => other,
        }
    }

    /// Whether a stored model would take a name of the team, so that the catalogue leaves it out and no plan loads it.
    pub(super) fn stays_local(&self, model: &ModelName) -> bool {
        let catalogue = self.coordinators.catalogue();
        if catalogue.iter().any(|listed| listed.name == *model) {
            return false;
        }
        let stored = self.store.models().borrow().clone();
        let own = stored.iter().find(|own| own.name == *model);
        own.is_some_and(|own| pomona_api::taken_name(own, &catalogue, &self.aliases()).is_some())
    }

    /// A rented machine loads only what is planned, so its local models would only block the team's names.
    fn is_hidden(&self, model: &ModelName) -> bool {
        let is_rented = self.keys.role() == Some(MachineRole::Rented);
        (is_rented && self.coordinators.any() && self.stays_local(model)) || self.hides_private_name(model)
    }

    /// An outdated chat model answers the requests that stay, until the new version is here. Vectors of two versions must not mix.
    fn prefers_own(&self, own: &ModelRecord, listed: &ModelRecord) -> bool {
        let is_loaded = || self.supervisor.view().borrow().has_loaded(&own.name, &own.digests);
        own.digests == listed.digests || (own.task().is_chat() && listed.task().is_chat() && is_loaded())
    }

    /// The catalogue's version of a model whose own one is outdated. Other machines may have only that.
    pub(crate) fn newer_version(&self, own: &ModelRecord) -> Option<ModelRecord> {
        let catalogue = self.coordinators.catalogue();
        let listed =
            catalogue.iter().find(|listed| listed.name == own.name && listed.digests != own.digests)?;
        self.coordinators.any().then(|| listed.clone())
    }

    /// An editor that starts here must not wait for a second tokenizer.
    pub(crate) fn may_leave(&self, request: &Request) -> bool {
        !request.is_editors() || self.here(request) != LocalModel::Loaded
    }

    pub(crate) fn with_newer(&self, newer: Request) -> Self {
        Self { newer: Some(Arc::new(newer)), ..self.clone() }
    }

    /// The cluster's last known models that are not in this store, while no coordinator offers them.
    pub(crate) fn unreachable_models(&self) -> Vec<ModelRecord> {
        // Before the first scan, the node's own models would seem to be elsewhere.
        if self.has_elsewhere() || self.coordinators.is_revoked() || !self.store.is_scanned() {
            return Vec::new();
        }
        let stored = self.store.models().borrow().clone();
        self.instructions.borrow().models_elsewhere(&stored)
    }

    pub(crate) fn unreachable_failure(&self, model: String) -> Failure {
        if self.coordinators.is_duplicate() {
            Failure::DuplicateNode { model, detail: duplicate_message() }
        } else {
            Failure::Unreachable { model }
        }
    }

    pub(crate) fn why_models_may_be_missing(&self) -> Option<&'static str> {
        if !self.store.is_scanned() {
            return Some("its node is still reading the stored models; retry in a moment");
        }
        self.keys.awaits_first_session().then_some(
            "its node has not received the cluster's state from a coordinator; retry in a moment, or run `pomona doctor` on that machine",
        )
    }

    /// Whether this node has the version that the request was resolved for, in its store or still in its engine.
    pub(super) fn check_digests(&self, request: &Request) -> Result<(), Failure> {
        let Request { model, digests, .. } = request;
        // Read before the store: a promotion ends the test's outcome.
        let has_passed =
            matches!(self.supervisor.view().borrow().test_loads.get(model), Some((_, TestLoad::Passed)));
        let stored = self.store.versions().borrow().clone();
        let Some(versions) = stored.get(model) else {
            return Err(not_loaded(model, "it is not in this node's store"));
        };
        let next = versions.next.iter().filter(|_| has_passed);
        let is_stored =
            next.chain(&versions.current).any(|version| version.record.digests.loads_like(digests));
        if !is_stored && !self.supervisor.view().borrow().has_loaded(model, digests) {
            return Err(not_loaded(model, "this node stores another version of it"));
        }
        Ok(())
    }
}
