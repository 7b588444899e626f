//! Batch jobs as they are stored: references and counts, never prompts, answers or custom ids.

use std::collections::BTreeMap;

use pomona_common::{BatchDialect, BatchEndpoint, BatchOwner, BlobRef, FileId, ModelName, NodeId, limits};
use serde::{Deserialize, Serialize};

/// The parts of a job that are fixed at its creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    pub owner: BatchOwner,
    pub dialect: BatchDialect,
    pub endpoint: BatchEndpoint,
    /// `None` if the lines came in the request's body.
    pub input_file: Option<FileId>,
    pub lines: u32,
    /// `None` unless all lines name the same model.
    pub model: Option<ModelName>,
    pub metadata: BTreeMap<String, String>,
    /// In seconds since 1970, as all times of jobs and files.
    pub created_s: u64,
    /// End of the completion window.
    pub expires_s: u64,
    /// Lifetime of the results from the job's end, in seconds. `None` is the default retention.
    pub output_expires_after_s: Option<u64>,
}

impl JobSpec {
    /// Describes what makes its metadata invalid.
    pub fn problem(&self) -> Option<String> {
        let (pairs, key_chars, value_chars) =
            (limits::JOB_METADATA_PAIRS, limits::JOB_METADATA_KEY_CHARS, limits::JOB_METADATA_VALUE_CHARS);
        let mut metadata = self.metadata.iter();
        let fits = self.metadata.len() <= pairs
            && metadata
                .all(|(key, value)| key.chars().count() <= key_chars && value.chars().count() <= value_chars);
        (!fits).then(|| {
            format!(
                "`metadata` takes at most {pairs} pairs, with keys of up to {key_chars} characters and values of up to {value_chars}"
            )
        })
    }
}

/// OpenAI's statuses without `validating`: input is validated before the job exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobStatus {
    InProgress,
    Finalizing,
    Cancelling,
    Completed,
    Failed,
    Expired,
    Cancelled,
}

impl JobStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::InProgress => "in_progress",
            Self::Finalizing => "finalizing",
            Self::Cancelling => "cancelling",
            Self::Completed => "completed",
            Self::Failed => "failed",
            Self::Expired => "expired",
            Self::Cancelled => "cancelled",
        }
    }

    pub fn has_ended(self) -> bool {
        !matches!(self, Self::InProgress | Self::Finalizing | Self::Cancelling)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTimes {
    /// `None` if the input was invalid.
    pub in_progress_s: Option<u64>,
    pub finalizing_s: Option<u64>,
    pub cancelling_s: Option<u64>,
    pub ended_s: Option<u64>,
}

/// A reason for the status `failed`. It must not quote the input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobError {
    pub code: String,
    pub message: String,
    pub param: Option<String>,
    /// Counted from 1.
    pub line: Option<u32>,
}

/// Sums over finished lines.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct JobTotals {
    pub succeeded: u32,
    pub failed: u32,
    pub prompt_tokens: u64,
    /// Part of `prompt_tokens` that a cache had.
    pub cached_tokens: u64,
    pub completion_tokens: u64,
    /// `None` if no line's energy was measured.
    pub joules: Option<f64>,
    /// Part of `joules` on machines that are not rented.
    pub own_joules: Option<f64>,
    /// Prompt and completion tokens of the lines that `joules` covers.
    pub metered_tokens: u64,
    pub lines_by_node: BTreeMap<NodeId, u32>,
}

impl JobTotals {
    pub fn lines(&self) -> u32 {
        self.succeeded.saturating_add(self.failed)
    }

    pub fn add(&mut self, other: &Self) {
        let sum = |own: Option<f64>, other: Option<f64>| {
            let plausible = other.filter(|joules| joules.is_finite() && *joules >= 0.0);
            own.into_iter().chain(plausible).reduce(|a, b| a + b)
        };
        self.succeeded = self.succeeded.saturating_add(other.succeeded);
        self.failed = self.failed.saturating_add(other.failed);
        self.prompt_tokens = self.prompt_tokens.saturating_add(other.prompt_tokens);
        self.cached_tokens = self.cached_tokens.saturating_add(other.cached_tokens);
        self.completion_tokens = self.completion_tokens.saturating_add(other.completion_tokens);
        self.joules = sum(self.joules, other.joules);
        self.own_joules = sum(self.own_joules, other.own_joules);
        self.metered_tokens = self.metered_tokens.saturating_add(other.metered_tokens);
        for (node, lines) in &other.lines_by_node {
            if self.lines_by_node.len() < limits::JOB_MACHINES || self.lines_by_node.contains_key(node) {
                let own = self.lines_by_node.entry(*node).or_default();
                *own = own.saturating_add(*lines);
            }
        }
    }
}

/// A blob with the results of finished lines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    pub blob: BlobRef,
    pub lines: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobRecord {
    /// Order of creation among all jobs and files.
    pub number: u64,
    pub spec: JobSpec,
    pub status: JobStatus,
    pub times: JobTimes,
    /// Kept until the job ends, even if its file is deleted.
    pub input: Option<BlobRef>,
    /// Oldest first. Empty once the job has ended.
    pub segments: Vec<Segment>,
    /// Segments ever added, absorbed ones included.
    pub sealed: u64,
    pub totals: JobTotals,
    /// The file may have been deleted since, as may `error_file`.
    pub output_file: Option<FileId>,
    pub error_file: Option<FileId>,
    pub errors: Vec<JobError>,
}

impl JobRecord {
    /// Lines without a result. Once the job has ended, these are the cancelled or expired ones.
    pub fn remaining(&self) -> u32 {
        self.spec.lines.saturating_sub(self.totals.lines())
    }

    /// Whether the job may still send lines for a model. The state does not list the models of a job that has several.
    pub fn may_use(&self, model: &ModelName) -> bool {
        self.status == JobStatus::InProgress && self.spec.model.as_ref().is_none_or(|own| own == model)
    }

    /// The time at which the job ended, if it did so with this status.
    pub fn ended_as(&self, status: JobStatus) -> Option<u64> {
        self.times.ended_s.filter(|_| self.status == status)
    }

    pub fn result_files(&self) -> impl Iterator<Item = FileId> + use<> {
        self.output_file.into_iter().chain(self.error_file)
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = &BlobRef> {
        let segments = self.segments.iter().map(|segment| &segment.blob);
        self.input.iter().chain(segments)
    }

    /// Keeps its timestamps in order, although coordinators' clocks differ.
    pub(crate) fn not_before_latest(&self, now_s: u64) -> u64 {
        let earlier = [self.times.finalizing_s, self.times.cancelling_s];
        earlier.into_iter().flatten().fold(now_s.max(self.spec.created_s), u64::max)
    }
}
