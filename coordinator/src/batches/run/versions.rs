//! Keeps the vectors of one job to one version of their model, since those of two versions cannot be compared.
//!
//! A finished line names its version in its usage record, so a new leader knows it too. After an update the job starts
//! again, without the segments that have other versions.

use std::fs::File;
use std::io;

use pomona_api::LineResult;
use pomona_batch::{Entry, StoredLine};
use pomona_common::{BatchEndpoint, ModelDigests, hex};
use pomona_decide::JobSpec;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use crate::batches::kept_model::kept_model;
use crate::endpoint::backend::CoordinatorBackend;

/// The field of a usage record with the version.
const FIELD: &str = "model_version";
const VERSION_BYTES: usize = 8;

/// The version of each model of a job, as in `Index::models`. `None` for a model that is gone, whose finished lines stay.
/// Empty unless the job makes vectors: texts of two versions can stand side by side.
#[derive(Debug, Clone, Default)]
pub(super) struct Versions(Vec<Option<String>>);

impl Versions {
    pub(super) fn current(backend: &CoordinatorBackend, spec: &JobSpec, models: &[String]) -> Self {
        if spec.endpoint != BatchEndpoint::Embeddings {
            return Self::default();
        }
        let kept = kept_model(backend, spec);
        let of = |name: &String| {
            let (model, _) =
                pomona_api::find_model(backend, kept.as_ref().map_or(name, |kept| kept.as_str())).ok()?;
            Some(version(&model.digests))
        };
        Self(models.iter().map(of).collect())
    }

    /// Whether a model has another version than it had `earlier`.
    pub(super) fn replace(&self, earlier: &Self) -> bool {
        self.0.iter().zip(&earlier.0).any(|(now, then)| now.is_some() && now != then)
    }

    /// Writes its model's version into the record of a line.
    pub(super) fn stamp(&self, model: usize, result: &mut LineResult) {
        if let Some((version, record)) = self.of(model).zip(result.record.as_mut())
            && let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(record)
        {
            fields.insert(FIELD.to_owned(), version.into());
            *record = Value::Object(fields).to_string();
        }
    }

    /// Whether one of a segment's `lines` has vectors of another version, or of an unknown one.
    pub(super) fn has_outdated(
        &self,
        segment: &mut File,
        lines: &[StoredLine],
        entries: &[Entry],
    ) -> io::Result<bool> {
        for line in lines.iter().filter(|line| line.succeeded()) {
            let Some(version) = entries.get(line.index as usize).and_then(|entry| self.of(entry.model))
            else {
                continue;
            };
            let record: Value = serde_json::from_slice(&line.read_usage(segment)?).unwrap_or_default();
            if record[FIELD] != version {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn of(&self, model: usize) -> Option<&str> {
        self.0.get(model)?.as_deref()
    }
}

/// An encoder's template holds its pooling and prompts.
fn version(ModelDigests { weights, tokenizer, template }: &ModelDigests) -> String {
    hex::encode(&Sha256::digest(format!("{weights} {tokenizer} {template}"))[..VERSION_BYTES])
}

#[cfg(test)]
mod tests {
    use pomona_api::PendingCharge;
    use pomona_batch::FinishedLine;
    use pomona_common::RequestId;

    use super::*;

    fn versions(version: Option<&str>) -> Versions {
        Versions(vec![version.map(str::to_owned)])
    }

    /// Whether a line that `then` has stamped has to run again `now`.
    fn runs_again(then: &Versions, status: u16, now: &Versions) -> bool {
        let (request, record) = (RequestId::from_bits(1), Some(r#"{"at_ms":1}"#.to_owned()));
        let mut result =
            LineResult { request, status, body: Vec::new(), record, charge: PendingCharge::default() };
        then.stamp(0, &mut result);

        let mut segment = tempfile::tempfile().unwrap();
        let usage = result.record.unwrap().into_bytes();
        FinishedLine { index: 0, status, body: Vec::new(), usage }.write(&mut segment).unwrap();
        let lines = pomona_batch::scan(&mut segment).unwrap();
        let entry = Entry { offset: 0, length: 0, image_bytes: 0, line: 1, model: 0 };
        now.has_outdated(&mut segment, &lines, &[entry]).unwrap()
    }

    #[test]
    fn only_vectors_of_another_or_an_unknown_version_run_again() {
        let (old, new, gone, of_texts) =
            (versions(Some("a")), versions(Some("b")), versions(None), Versions::default());

        assert!(new.replace(&old) && runs_again(&old, 200, &new));
        assert!(runs_again(&of_texts, 200, &new));
        assert!(!runs_again(&old, 400, &new));
        for now in [&old, &gone, &of_texts] {
            assert!(!now.replace(&old) && !runs_again(&old, 200, now), "{now:?}");
        }
    }
}
