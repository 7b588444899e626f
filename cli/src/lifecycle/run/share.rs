//! Applies changes of `node.share` to the running node: a restart would cut the owner's own answers.

use std::path::Path;
use std::time::Duration;

use pomona_cluster_config::Config;
use pomona_node::Node;

use crate::host::settings::{Process, read_text};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Never returns. While the file is unreadable or wrong, the last value stays.
pub(super) async fn follow(file: Option<&Path>, node: Option<&Node>) {
    let Some(node) = node else {
        return std::future::pending().await;
    };
    let mut applied = None;
    loop {
        if let Ok(text) = read_text(file, &Process)
            && applied.as_ref() != Some(&text)
        {
            if let Ok(config) = Config::load(&text, &Process) {
                node.set_share(config.share);
            }
            applied = Some(text);
        }
        pomona_clocks::tick(POLL_INTERVAL).await;
    }
}
