//! Arguments of `pomona stop` and `pomona rm`.

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct Stop {
    /// The model, as `pomona ps` shows it.
    pub(crate) model: String,
    /// Unload it from this node instead, by name or id; for operators. May be repeated.
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Unload it from every node; for operators.
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The models, as `pomona list` shows them.
    #[arg(required = true, value_name = "MODEL")]
    pub(crate) models: Vec<String>,
    /// Delete them from this node instead; for operators. May be repeated.
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Delete them from every connected node and from the catalogue; for operators.
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
}
