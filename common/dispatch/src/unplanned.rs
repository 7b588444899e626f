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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unplanned_model_has_the_released_variant_and_sentence() {
        let detail = "the coordinators have no majority to place it".to_owned();
        let released = Failure::ModelNotLoaded { model: "m".to_owned(), detail };
        assert_eq!(unplanned(&"m".parse().unwrap()), released);
        assert!(is_unplanned(&released));
    }
}
