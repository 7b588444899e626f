//! The rows file, which is uploaded beside a job's requests so that its results need no local file.
//!
//! Its first line is a [`Layout`], and each further line a [`Row`], in JSON. Later versions must still read it.

use serde::{Deserialize, Serialize};

/// The column or member that marks the answers which a limit has cut. Tables often have a `cut` of their own.
pub(super) const CUT_MARK: &str = "answer_cut";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Layout {
    /// `None` for JSONL.
    pub(super) csv: Option<CsvLayout>,
    /// The top-level properties of the schema, if there is one.
    pub(super) properties: Option<Vec<String>>,
    /// Whether the user chose the length, so that a cut answer is no error, and gets the [`CUT_MARK`].
    pub(super) allows_cut: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CsvLayout {
    pub(super) header: Vec<String>,
    pub(super) delimiter: u8,
    pub(super) has_sep_line: bool,
    pub(super) has_bom: bool,
    pub(super) has_crlf: bool,
    /// The first of the columns with an earlier run's answer, which the new one replaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) answer_column: Option<usize>,
    /// The column with an earlier run's [`CUT_MARK`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cut_column: Option<usize>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Row {
    /// Where it begins in the user's file, from 1.
    pub(super) line: u64,
    /// For JSONL the line's text, which keeps the spelling of its numbers.
    pub(super) cells: Vec<String>,
    /// All of the prompt's columns are empty, so the row has no request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_skipped: bool,
    /// Set if the row keeps an earlier run's answer, and so is skipped too: that run's error, which is usually empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) kept_error: Option<String>,
}

impl Row {
    pub(super) fn new(line: u64, cells: Vec<String>) -> Self {
        Self { line, cells, is_skipped: false, kept_error: None }
    }

    pub(super) fn custom_id(&self) -> String {
        format!("line-{}", self.line)
    }
}
