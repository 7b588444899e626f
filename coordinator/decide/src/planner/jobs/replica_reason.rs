//! Writes and parses the reason that the plan records for a batch job's temporary replica.
//!
//! The reason text, which Raft replicates with the plan, is the only record of the models that the replica evicted, and
//! lets a new leader restore them. Stored plans contain the text, so if its format ever changes, keep parsing the old
//! format.

use pomona_common::{ModelName, ModelRecord};

/// Also stands for a short job's first replica, because older coordinators know no other words.
const OPENING: &str = "for a long batch job";

pub(super) fn write(replaced: &[&ModelRecord]) -> String {
    if replaced.is_empty() {
        return OPENING.to_owned();
    }

    let names: Vec<String> = replaced.iter().map(|model| format!("`{}`", model.name)).collect();
    format!("{OPENING}, in place of {}", names.join(", "))
}

/// Parses the evicted models out of a reason; `None` if the replica was not added for a batch job.
pub(super) fn read(reason: &str) -> Option<Vec<ModelName>> {
    let quoted = reason.strip_prefix(OPENING)?.split('`').skip(1).step_by(2);
    Some(quoted.filter_map(|name| name.parse().ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_in_stored_plans_are_still_written_and_read() {
        assert_eq!(write(&[]), "for a long batch job");

        let replaced: Vec<ModelName> = vec!["a".parse().unwrap(), "b".parse().unwrap()];
        assert_eq!(read("for a long batch job, in place of `a`, `b`"), Some(replaced));
        assert_eq!(read("pinned"), None);
    }
}
