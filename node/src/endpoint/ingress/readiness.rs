//! What this endpoint can offer to a client on the machine of the node `origin`; `None` stands for any other client.

use pomona_common::{ModelName, NodeId};

use super::Ingress;

const DECLINED: &str = "only machines whose owners declined other people's requests have a model (`node.share`); \
                        pull one on another machine";

impl Ingress {
    /// Largest usable context of a model on this node or any other, in tokens.
    pub(crate) fn usable_context(&self, model: &ModelName, origin: Option<NodeId>) -> Option<u32> {
        let own = self.supervisor.context(model).filter(|_| self.serves(origin));
        own.max(self.coordinators.context(model))
    }

    /// The models that this node has loaded.
    pub(crate) fn loaded(&self, origin: Option<NodeId>) -> Vec<ModelName> {
        if !self.serves(origin) {
            return Vec::new();
        }
        self.supervisor.view().borrow().loaded.iter().cloned().collect()
    }

    /// Whether only nodes that decline the client have a model.
    pub(crate) fn is_declined(&self, model: &ModelName, origin: Option<NodeId>) -> bool {
        let is_stored = self.store.models().borrow().iter().any(|own| own.name == *model);
        if is_stored && self.serves(origin) {
            return false;
        }
        self.coordinators.is_withheld(model) || (is_stored && !self.has_elsewhere())
    }

    pub(crate) fn not_ready(&self, origin: Option<NodeId>) -> Vec<String> {
        if self.has_elsewhere() && self.coordinators.offer_models() {
            return Vec::new();
        }

        let has_own = self.serves(origin) && !self.store.models().borrow().is_empty();
        if !has_own && self.models().iter().any(|model| self.is_declined(&model.name, origin)) {
            return vec![DECLINED.to_owned()];
        }

        let view = self.supervisor.view();
        let view = view.borrow();
        let mut failing = Vec::new();
        if view.pid.is_none() {
            failing.push("the engine is not running".to_owned());
        }
        if view.loaded.is_empty() || !self.serves(origin) {
            failing.push(view.blocked().unwrap_or_else(|| "no model is loaded yet".to_owned()));
        }
        failing
    }

    fn serves(&self, origin: Option<NodeId>) -> bool {
        self.share.audience().includes(origin)
    }
}
