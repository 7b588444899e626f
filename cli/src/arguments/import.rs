//! `pomona import`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Print a LiteLLM proxy's config.yaml as clouds for the configuration of coordinators.
    ///
    /// Comments at the top say what was not converted, and what to do next. Nothing is changed.
    Litellm {
        /// Path of the proxy's config.yaml.
        file: PathBuf,
        /// The cluster's model for a `model_name` of the file (may be repeated), such as
        /// `gpt-4o=mlx-community/Qwen3-8B`. Others keep their names.
        #[arg(long = "model", value_name = "FROM=TO")]
        models: Vec<String>,
    },
}
