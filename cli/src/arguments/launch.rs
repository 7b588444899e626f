//! Arguments of `pomona launch`.

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use pomona_admin::tools::Tool;

use super::remote::Remote;

#[derive(Debug, Args)]
pub(crate) struct Launch {
    /// The coding agent to start. It gets POMONA_API_KEY if that is set.
    #[arg(value_parser = PossibleValuesParser::new(Tool::ALL.map(Tool::program)).try_map(tool))]
    pub(crate) tool: Tool,
    /// A name or alias; by default the model of the alias `default`, else the largest chat model that fits, preferably
    /// one on this machine.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) model: Option<String>,
    #[command(flatten)]
    pub(crate) remote: Remote,
    /// Print the command instead of running it.
    #[arg(long)]
    pub(crate) print: bool,
    /// Arguments for the agent.
    #[arg(last = true, value_name = "ARGS")]
    pub(crate) arguments: Vec<String>,
}

fn tool(program: String) -> Result<Tool, String> {
    Tool::ALL.into_iter().find(|tool| tool.program() == program).ok_or(program)
}
