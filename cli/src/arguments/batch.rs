//! Arguments of `pomona batch`.

use std::path::PathBuf;

use clap::{Args, Subcommand, value_parser};

use super::remote::Remote;

#[derive(Debug, Subcommand)]
pub(crate) enum BatchCommand {
    /// Submit a file, wait for the job, and write the rows back with their answers.
    ///
    /// The job runs on the cluster: Ctrl-C or a closed laptop does not stop it. The exit status is 3 if some rows
    /// have an error.
    Run(BatchRun),
    /// List your jobs, newest first.
    List {
        /// List the jobs of all owners, and why they wait. For operators.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        remote: Remote,
    },
    /// Wait for a job, and write its rows with their answers. The original file is not needed.
    Results {
        /// The job's id, or a unique beginning of it.
        id: String,
        #[command(flatten)]
        output: BatchOutput,
        #[command(flatten)]
        remote: Remote,
    },
    /// Stop a job. Its finished rows remain available. An operator can stop any owner's job.
    Cancel {
        /// The job's id, or a unique beginning of it.
        id: String,
        #[command(flatten)]
        remote: Remote,
    },
    /// Delete the rows and answers of an ended job from the cluster. Its counts stay in the list.
    Delete {
        /// The job's id, or a unique beginning of it.
        id: String,
        #[command(flatten)]
        remote: Remote,
    },
}

impl BatchCommand {
    pub(crate) fn remote(&self) -> &Remote {
        match self {
            Self::Run(BatchRun { remote, .. })
            | Self::List { remote, .. }
            | Self::Results { remote, .. }
            | Self::Cancel { remote, .. }
            | Self::Delete { remote, .. } => remote,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct BatchRun {
    /// CSV with a header row, or JSONL: any objects with --prompt, else the lines of OpenAI's Batch API.
    pub(crate) file: PathBuf,
    /// The message for each row. {NAME} stands for a column's value, {{ and }} for braces.
    #[arg(long, short, value_name = "TEMPLATE", allow_hyphen_values = true)]
    pub(crate) prompt: Option<String>,
    /// Instructions for the model, the same for every row.
    #[arg(long, requires = "prompt", allow_hyphen_values = true)]
    pub(crate) system: Option<String>,
    /// Encoding of the file if it is not UTF-8, such as windows-1252 or macintosh. A byte order mark overrules it.
    #[arg(long, value_name = "LABEL", value_parser = super::encoding)]
    pub(crate) encoding: Option<&'static pomona_common::plain_text::Encoding>,
    /// The model for --prompt; by default the one that `pomona launch` would choose.
    #[arg(long, short)]
    pub(crate) model: Option<String>,
    /// Longest answer, in tokens; `answer_cut` marks those that it cuts. Without it, an answer that reaches 4096 is reported as an error.
    #[arg(long, requires = "prompt", value_parser = value_parser!(u32).range(1..))]
    pub(crate) max_tokens: Option<u32>,
    /// Sampling temperature; 0 is deterministic. The model's own by default.
    #[arg(long, requires = "prompt")]
    pub(crate) temperature: Option<f64>,
    /// How much a model that reasons thinks before each answer; `none` turns that off. By default the model's own.
    #[arg(long, requires = "prompt", value_parser = super::effort_parser())]
    pub(crate) effort: Option<pomona_common::Effort>,
    /// JSON Schema that every answer follows. Its top-level properties become columns of a CSV file.
    #[arg(long, requires = "prompt", value_name = "FILE")]
    pub(crate) schema: Option<PathBuf>,
    /// Run only the first N rows, to try a prompt.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// The file has an earlier run's answers: run its rows with an error again, and write all rows to a new file.
    #[arg(long)]
    pub(crate) failed: bool,
    /// Print the job's id and return; `pomona batch results ID` writes the answers later.
    #[arg(long, conflicts_with_all = ["out", "prices"])]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) output: BatchOutput,
    #[command(flatten)]
    pub(crate) remote: Remote,
}

#[derive(Debug, Args)]
pub(crate) struct BatchOutput {
    /// Write to this new file; `-` is standard output. By default NAME.answers.EXT: beside the input, or for
    /// `results` in the current folder.
    #[arg(long, short, visible_alias = "output", value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    /// Price list as for `pomona report`, to put a price on the job's energy.
    #[arg(long, value_name = "FILE")]
    pub(crate) prices: Option<PathBuf>,
}
