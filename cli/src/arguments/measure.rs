//! Arguments of `pomona accept` and `pomona bench`.

use clap::{Args, value_parser};

#[derive(Debug, Args)]
pub(crate) struct Accept {
    /// Knobs to try, as NAME=VALUE; `pomona knobs show` lists them.
    #[arg(default_value = "batch.window_ms=200")]
    pub(crate) knobs: Vec<String>,
    /// Replace a budget, as NAME=VALUE; 0 removes it. May be repeated.
    ///
    /// CLASS.ttft_ms and CLASS.tok_s (both from `pomona slo`), CLASS.first_byte_ms, batch.loss_percent (25) and
    /// memory_percent (82).
    #[arg(long = "budget")]
    pub(crate) budgets: Vec<String>,
    /// The model to measure; the first of the cluster by default.
    #[arg(long, short)]
    pub(crate) model: Option<String>,
    /// Roll the change back even if it passes.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Measure each class alone; skip the mixed load of interactive and batch requests.
    #[arg(long)]
    pub(crate) isolated: bool,
    /// Send the load only to this node, by name or id. May be repeated.
    #[arg(long = "node", value_name = "NODE", conflicts_with = "laptops")]
    pub(crate) nodes: Vec<String>,
    /// Include laptops even if a rack or rented machine has the model.
    #[arg(long)]
    pub(crate) laptops: bool,
    /// Number of requests in each measurement.
    #[arg(long, default_value_t = 40, value_parser = value_parser!(u32).range(1..=10_000))]
    pub(crate) requests: u32,
    /// Batch requests at once; by default enough to fill the batch slots (up to 64), or 2 if only the window
    /// changes.
    #[arg(long, value_parser = value_parser!(u32).range(1..=256))]
    pub(crate) streams: Option<u32>,
    /// Interactive or background requests at once; by default 1, or 4 if their slots change.
    #[arg(long, value_parser = value_parser!(u32).range(1..=64))]
    pub(crate) clients: Option<u32>,
    /// Length of interactive and background prompts.
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(1..=200_000))]
    pub(crate) prompt_words: u32,
    /// Length of batch prompts.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(1..=200_000))]
    pub(crate) batch_prompt_words: u32,
    /// Length of each answer.
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(2..=8192))]
    pub(crate) tokens: u32,
}

#[derive(Debug, Args)]
pub(crate) struct Bench {
    /// A chat model that is stored on this machine; the largest by default.
    pub(crate) model: Option<String>,
    /// Also measure the OpenAI-compatible server at this URL, in turn with Pomona.
    #[arg(long, value_name = "URL")]
    pub(crate) against: Option<String>,
    /// The model's name on that server, if it differs.
    #[arg(long, value_name = "NAME", requires = "against")]
    pub(crate) against_model: Option<String>,
    /// Environment variable with that server's API key.
    #[arg(long, value_name = "VARIABLE", requires = "against")]
    pub(crate) against_key_env: Option<String>,
    /// Lengths of the prompts in tokens, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1000,13000")]
    #[arg(value_parser = value_parser!(u32).range(128..=1_000_000))]
    pub(crate) contexts: Vec<u32>,
    /// Length of each answer.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(8..=8192))]
    pub(crate) tokens: u32,
    /// Concurrent answers of the rows with several streams; 1 leaves those rows out.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u32).range(1..=16))]
    pub(crate) streams: u32,
    /// Number of rounds; by default 3, or 1 if the first takes over five minutes.
    #[arg(long, value_parser = value_parser!(u32).range(1..=100))]
    pub(crate) rounds: Option<u32>,
    /// Leave out the trials of the engine's variants, which follow the rounds.
    #[arg(long)]
    pub(crate) no_variants: bool,
}
