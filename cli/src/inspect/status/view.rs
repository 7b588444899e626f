//! The status that a command shows: the cluster's, or this machine's own while no coordinator responds.

use std::time::Duration;

use pomona_admin::ErrorCode;
use pomona_admin::status::{STATUS, Status};
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use serde_json::Value;

use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::host::machine::Machine;
use crate::host::wait::try_wait_for;
use crate::terminal::tables;

/// A node reports once a second, unless it is configured otherwise.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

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

    /// As [`Self::fetch`], but waits for the report of a model that this machine has just loaded, and that already answers.
    pub(crate) fn fetch_with_own_loads(config: &Config) -> anyhow::Result<Self> {
        let view = Self::fetch(config)?;
        let pending = view.unreported_models(config);
        if pending.is_empty() {
            return Ok(view);
        }

        let loaded = Endpoint::for_tools(config).readiness().unwrap_or_default().loaded;
        let lags = |models: Vec<ModelName>| {
            models.iter().any(|model| loaded.iter().any(|name| name == model.as_str()))
        };
        if !lags(pending) {
            return Ok(view);
        }

        let current =
            || Self::fetch(config).map(|view| (!lags(view.unreported_models(config))).then_some(view));
        Ok(try_wait_for(REPORT_TIMEOUT, current)?.unwrap_or(view))
    }

    /// The models that the plan gives this machine, and that its last report lacks.
    fn unreported_models(&self, config: &Config) -> Vec<ModelName> {
        let own = config.state_folder().node_id().and_then(|id| self.status.node(id));
        let Some(own) = own.filter(|own| own.connected) else {
            return Vec::new();
        };
        let planned = own.target.iter().flat_map(|target| target.models.keys());
        planned.filter(|model| !own.has_loaded(model)).cloned().collect()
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
