//! The status that a command shows: the cluster's, or this machine's own while no coordinator responds.

use pomona_admin::ErrorCode;
use pomona_admin::status::{STATUS, Status};
use pomona_cluster_config::Config;
use serde_json::Value;

use crate::client::admin;
use crate::host::machine::Machine;
use crate::terminal::tables;

pub(crate) struct View {
    pub(crate) status: Status,
    /// With the fields that this version does not know.
    pub(crate) json: Value,
    /// Why the cluster is unreachable, if it is.
    pub(crate) unreachable: Option<String>,
}

impl View {
    pub(crate) fn fetch(config: &Config) -> anyhow::Result<Self> {
        let (reply, unreachable) = match admin::reply(config, &STATUS, [], &()) {
            Ok(reply) => (reply, None),
            Err(error)
                if admin::code(&error) == Some(ErrorCode::Unreachable) && Machine::of(config).is_member() =>
            {
                let why = format!("{error:#}");
                (admin::own_status(config).ok_or(error)?, Some(why))
            }
            Err(error) => return Err(error),
        };
        Ok(Self { status: reply.value, json: reply.json, unreachable })
    }

    /// Fails without the cluster: scripts must not take one machine's JSON for the cluster's.
    pub(crate) fn require_cluster(&self) -> anyhow::Result<()> {
        match &self.unreachable {
            Some(why) => anyhow::bail!("{why}"),
            None => Ok(()),
        }
    }

    /// Says below a listing that it is this machine's only.
    pub(crate) fn note_unreachable(&self) {
        if let Some(why) = &self.unreachable {
            tables::say(&format!("The cluster is unreachable, so this is what this machine knows: {why}"));
        }
    }
}
