//! How many machines have each blob, as far as this coordinator knows. Answers of the API read it, and so never wait
//! for a machine that sleeps.

use std::collections::BTreeMap;

use pomona_common::BlobRef;
use pomona_decide::{ClusterState, JobRecord};
use serde_json::Value;

const ONE_COPY: &str = "one copy only: the second is made as soon as another machine can take it";

#[derive(Debug, Default)]
pub(super) struct CopyCounts(BTreeMap<BlobRef, usize>);

impl CopyCounts {
    /// Equal content that was stored before keeps its copies.
    pub(super) fn add_committed(&mut self, blob: BlobRef, machines: usize) {
        let count = self.0.entry(blob).or_default();
        *count = machines.max(*count);
    }

    pub(super) fn set_listed(&mut self, blob: BlobRef, machines: usize) {
        self.0.insert(blob, machines);
    }

    pub(super) fn retain(&mut self, is_in_use: impl Fn(&BlobRef) -> bool) {
        self.0.retain(|blob, _| is_in_use(blob));
    }

    pub(super) fn fewest(&self, blobs: &[BlobRef]) -> Option<usize> {
        blobs.iter().filter_map(|blob| self.0.get(blob)).min().copied()
    }
}

/// The machines that have a file, or the least copied part of a job.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CopyStatus {
    /// `None` without data, and until the holders have been listed.
    pub(super) machines: Option<usize>,
    /// A cluster of one machine lacks no copy.
    pub(super) has_other_machine: bool,
}

impl CopyStatus {
    /// Adds its fields to the `pomona` object of a file or a job.
    pub(crate) fn add_to(self, object: &mut Value) {
        let lacks_copy = self.has_other_machine && self.machines == Some(1);
        object["pomona"]["copies"] = self.machines.into();
        object["pomona"]["copies_warning"] = lacks_copy.then_some(ONE_COPY).into();
    }
}

/// A job's input, its finished lines and its result files.
pub(super) fn blobs_of(state: &ClusterState, job: &JobRecord) -> Vec<BlobRef> {
    let mut blobs = Vec::from_iter(job.input);
    blobs.extend(job.segments.iter().map(|segment| segment.blob));
    for id in [job.output_file, job.error_file].into_iter().flatten() {
        blobs.extend(state.batches.files.get(&id).map(|file| file.blob));
    }
    blobs
}

#[cfg(test)]
mod tests {
    use pomona_common::BlobDigest;
    use serde_json::json;

    use super::*;

    #[test]
    fn data_has_the_copies_of_its_least_copied_blob() {
        let [input, results, unknown] =
            [1, 2, 3].map(|number| BlobRef { digest: BlobDigest([number; 32]), bytes: 9 });
        let mut counts = CopyCounts::default();
        counts.add_committed(input, 2);
        counts.add_committed(input, 1);
        counts.add_committed(results, 1);
        assert_eq!(counts.fewest(&[input, unknown]), Some(2));
        assert_eq!(counts.fewest(&[input, results]), Some(1));
        counts.set_listed(input, 1);
        counts.retain(|blob| *blob == input);
        assert_eq!(counts.fewest(&[input]), Some(1));
        assert_eq!(counts.fewest(&[results, unknown]), None);
    }

    #[test]
    fn only_a_missing_second_copy_is_a_warning() {
        for (machines, has_other_machine, warning) in [
            (Some(1), true, Some(ONE_COPY)),
            (Some(1), false, None),
            (Some(2), true, None),
            (None, true, None),
        ] {
            let mut object = json!({});
            let status = CopyStatus { machines, has_other_machine };
            status.add_to(&mut object);
            let expected = json!({ "copies": machines, "copies_warning": warning });
            assert_eq!(object["pomona"], expected);
        }
    }
}
