//! Compares the versions in this machine's store with the cluster's.

use std::path::Path;

use pomona_admin::status::Status;
use pomona_cluster_config::Config;
use pomona_node::pull::partial_downloads;
use pomona_node::store::{next_folder, recorded};

use super::facts::VersionProblem;
use crate::host::machine::Machine;
use crate::models::store::local;

pub(super) fn all(config: &Config, status: Option<&Status>) -> Vec<VersionProblem> {
    let mut problems = problems(&Machine::of(config).models_folder(), status);
    // Without a status the call would only wait for the same coordinators again.
    let stored = status.and_then(|_| local::stored(config)).unwrap_or_default();
    for own in stored {
        problems.extend(own.taken_name.map(|taken| VersionProblem::StaysLocal(own.model, taken)));
    }
    problems
}

/// Reads only the records: a scan may hash all weights.
fn problems(models: &Path, status: Option<&Status>) -> Vec<VersionProblem> {
    let mut problems = Vec::new();
    for model in status.iter().flat_map(|status| &status.models) {
        let name = &model.record.name;
        let own = recorded(&models.join(name.as_folder()), name);
        if own.is_some_and(|own| own.record.digests != model.record.digests) {
            problems.push(VersionProblem::Differs(name.clone()));
        }
    }
    for name in partial_downloads(models).into_keys() {
        if next_folder(models, &name).exists() {
            problems.push(VersionProblem::Waits(name));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::inspect::status::fixtures::model;

    #[test]
    fn other_files_and_a_waiting_update_are_named() {
        let models = tempfile::tempdir().unwrap();
        let models = models.path();
        let listed = model("m", 1, 1);
        let mut own = listed.record.clone();
        let name = own.name.clone();
        let status = Status { models: vec![listed], ..Status::default() };
        let record_file = models.join("m/pomona.json");
        fs::create_dir(models.join("m")).unwrap();
        fs::write(&record_file, serde_json::to_vec(&own).unwrap()).unwrap();
        assert_eq!(problems(models, Some(&status)), []);

        own.digests.weights = "other".to_owned();
        fs::write(&record_file, serde_json::to_vec(&own).unwrap()).unwrap();
        fs::create_dir(next_folder(models, &name)).unwrap();
        assert_eq!(
            problems(models, Some(&status)),
            [VersionProblem::Differs(name.clone()), VersionProblem::Waits(name)]
        );
    }
}
