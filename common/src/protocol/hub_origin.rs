//! Where the hub publishes a stored model's files. A pull keeps the record beside the model, and a node sends it after
//! the [manifest](super::weights::Manifest).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

const COMMIT_CHARS: usize = 40;

/// Never rename a field: the names are on the wire and on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HubOrigin {
    /// The model's repository, and that of an MTP head which is published apart.
    pub commits: Vec<HubCommit>,
    /// The URL of the hub that the model came from, without a login. Records of 0.9.0 have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The files came from a path or a private repository, so only an operator sends them to a rented node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unpublished: bool,
    /// The digest of the weights of a fine-tune's base. A private model with those weights makes the fine-tune private.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
}

/// Files of a public repository at one commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubCommit {
    pub repository: ModelName,
    pub commit: String,
    /// Paths in the repository, by the files' names in the store.
    pub paths: BTreeMap<String, String>,
}

impl HubOrigin {
    pub fn unpublished() -> Self {
        Self { is_unpublished: true, ..Self::default() }
    }

    /// Whether this record keeps the model from rented nodes, or may do so.
    pub fn restricts(&self) -> bool {
        self.is_unpublished || self.base.is_some()
    }

    /// The segments of a stored file's URL below the hub's endpoint. The sender is not trusted, so a record that could
    /// lead to another route of the hub names no file.
    pub fn url_segments(&self, stored_name: &str) -> Option<Vec<String>> {
        let mut commits = self.commits.iter();
        let (found, path) = commits.find_map(|commit| Some((commit, commit.paths.get(stored_name)?)))?;

        let repository = found.repository.as_str().split('/');
        let segments = repository.chain(["resolve", &found.commit]).chain(path.split('/'));
        let segments: Vec<String> = segments.map(str::to_owned).collect();

        let is_commit =
            found.commit.len() == COMMIT_CHARS && found.commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_plain = segments.iter().all(|segment| !matches!(segment.as_str(), "" | "." | ".."));
        (is_commit && is_plain).then_some(segments)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(commit: &str, path: &str) -> Option<String> {
        let paths = [("model.safetensors".to_owned(), path.to_owned())].into();
        let commits = vec![HubCommit { repository: "o/m".parse().unwrap(), commit: commit.into(), paths }];
        let origin = HubOrigin { commits, ..HubOrigin::default() };
        origin.url_segments("model.safetensors").map(|segments| segments.join("/"))
    }

    #[test]
    fn only_a_file_of_a_commit_has_a_url() {
        let commit = "c".repeat(COMMIT_CHARS);
        assert_eq!(
            url(&commit, "4bit/w.safetensors"),
            Some(format!("o/m/resolve/{commit}/4bit/w.safetensors"))
        );

        assert_eq!(url("main", "model.safetensors"), None);
        for path in ["../../../../api/whoami", "/model.safetensors", ""] {
            assert_eq!(url(&commit, path), None, "{path}");
        }
        assert_eq!(HubOrigin::default().url_segments("model.safetensors"), None);
    }
}
