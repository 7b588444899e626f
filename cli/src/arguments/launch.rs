//! Arguments of `pomona launch`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};

#[derive(Debug, Args)]
pub(crate) struct Launch {
    /// The coding agent to start. It gets POMONA_API_KEY if that is set.
    pub(crate) tool: Tool,
    /// A name or alias; by default the largest chat model that fits, preferably one on this machine.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) model: Option<String>,
    /// Print the command instead of running it.
    #[arg(long)]
    pub(crate) print: bool,
    /// Arguments for the agent.
    #[arg(last = true, value_name = "ARGS")]
    pub(crate) arguments: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Tool {
    Claude,
    Codex,
    #[value(name = "opencode")]
    OpenCode,
}
