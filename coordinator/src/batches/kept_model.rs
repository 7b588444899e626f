//! Keeps a job on the model that its lines meant at its creation, so that a moved alias mixes no answers.

use pomona_common::ModelName;
use pomona_decide::JobSpec;

use crate::endpoint::backend::CoordinatorBackend;

/// `None` if each line's own name counts: the job has several models, or its model is gone or closed to its key.
pub(crate) fn kept_model(backend: &CoordinatorBackend, spec: &JobSpec) -> Option<ModelName> {
    spec.model.clone().filter(|model| pomona_api::may_use_model(backend, spec.owner.key(), model))
}
