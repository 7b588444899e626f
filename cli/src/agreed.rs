//! Versioned settings of the whole cluster: knobs, service levels, fallback lists.

use hyper::Method;
use pomona_cluster_config::Config;
use serde_json::Value;

use crate::admin::ask_with_body;
use crate::tables;

/// Makes a new version in the name of the shell's user, and prints `done`.
pub(crate) fn change(config: &Config, path: &str, mut change: Value, done: &str) -> anyhow::Result<()> {
    change["by"] = std::env::var("USER").unwrap_or_default().into();
    ask_with_body(config, &Method::PATCH, path, &change)?;
    tables::say(done);
    Ok(())
}
