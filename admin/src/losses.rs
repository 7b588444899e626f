//! What clients and machines lose when a model's name changes its meaning. Commands and the dashboard ask with this list.

use pomona_common::{ModelName, ModelRecord, ModelTask};
use serde::{Deserialize, Serialize};

use crate::models::RemovalScope;
use crate::{Access, Endpoint, Route};

/// Lists what a [`NameChange`], given as JSON, would lose. Only operators learn of keys and jobs.
pub const LIST: Endpoint<(), Vec<Loss>, 1> = Endpoint::get("/admin/v1/losses?change", Access::Member);

pub(crate) const ROUTES: &[Route] = &[LIST.route];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case", deny_unknown_fields)]
pub enum NameChange {
    /// An alias gets this model, or is removed.
    Alias { alias: String, model: Option<ModelName> },
    /// A model is pulled under a name that the catalogue lacks.
    Add { model: ModelName },
    /// A model of the catalogue is replaced by an unrelated one.
    Replace { model: ModelName },
    Remove {
        model: ModelName,
        scope: RemovalScope,
        /// Whether the caller deletes its own machine's copy, which no connected node may have reported.
        #[serde(default)]
        has_own_copy: bool,
    },
    /// A Mac leaves the cluster, with its last copies.
    RemoveNode { node: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub kind: LossKind,
    /// A sentence, with the remedy if there is one.
    pub text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossKind {
    /// The only kind that stops a script.
    Privacy,
    Copies,
    AbsentHolders,
    Aliases,
    Keys,
    Pools,
    Overrides,
    Context,
    Jobs,
    /// A kind of a newer version.
    #[serde(other)]
    Other,
}

/// How the answers for a name change silently when it goes from one model to another.
pub fn of_successor(name: &str, old: &ModelRecord, new: &ModelRecord) -> Option<Loss> {
    let are_embedders = [old, new].iter().all(|model| model.task() == ModelTask::Embedding);
    let text = if new.drops_adapter_of(old) {
        format!("{name} loses its adapter, so clients that ask for it no longer get the fine-tune.")
    } else if are_embedders && old.digests.weights != new.digests.weights {
        format!(
            "Vectors for {name} no longer match the earlier ones, so every index of them has to be built again."
        )
    } else {
        return None;
    };
    Some(Loss::new(LossKind::Aliases, text))
}

impl Loss {
    pub fn new(kind: LossKind, text: String) -> Self {
        Self { kind, text }
    }
}
