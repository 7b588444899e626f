//! Arguments of `pomona bench`.

use clap::{Args, value_parser};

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
