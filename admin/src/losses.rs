//! What clients and machines lose when a model's name changes its meaning. Commands and the dashboard ask with this list.

use pomona_common::ModelName;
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

impl Loss {
    pub fn new(kind: LossKind, text: String) -> Self {
        Self { kind, text }
    }
}
