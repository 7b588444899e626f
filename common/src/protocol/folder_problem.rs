//! Why a node cannot use the folder of its models.

use serde::{Deserialize, Serialize};

/// Characters of a path or an error that are kept.
const MAX_TEXT_CHARS: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FolderProblem {
    /// A link leads nowhere, as one to a disk that is not mounted does.
    Missing {
        link: String,
        target: String,
    },
    Unreadable {
        folder: String,
        error: String,
    },
}

impl FolderProblem {
    pub fn keep_plausible(&mut self) {
        let (Self::Missing { link: first, target: second }
        | Self::Unreadable { folder: first, error: second }) = self;
        for text in [first, second] {
            *text = plausible_text(text);
        }
    }
}

/// Shortens the text of a peer, and removes what a terminal would act on.
pub fn plausible_text(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(MAX_TEXT_CHARS).collect()
}
