//! The refusal with which a coordinator tells a node to load a model by itself.

use pomona_common::{Failure, ModelName};

/// Marks a [`Failure::ModelNotLoaded`], which peers of every version know.
const NO_MAJORITY: &str = "the coordinators have no majority to place it";

/// The refusal of a request whose model needs a plan that cannot be committed.
pub fn unplanned(model: &ModelName) -> Failure {
    Failure::not_loaded(model, NO_MAJORITY)
}

pub fn is_unplanned(failure: &Failure) -> bool {
    matches!(failure, Failure::ModelNotLoaded { detail, .. } if detail == NO_MAJORITY)
}
