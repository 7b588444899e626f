//! The TOML file. Read value by value, so that one mistake does not hide the next.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::request::stage::SharedPrefill;
use pomona_common::{EngineKnobs, Share, SloSet};
use toml::{Table, Value};

use crate::disk_cache::DiskCacheConfig;
use crate::laptop::LaptopConfig;
use crate::reader::Reader;
use crate::tls::TlsConfig;
use crate::{Config, EngineKind, cloud, model, settings};

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

pub(crate) fn default() -> Config {
    Config {
        state: PathBuf::new(),
        coordinator_http: loopback(7711),
        quic: loopback(7712),
        node_quic: loopback(0),
        node_http: loopback(7710),
        coordinators: Vec::new(),
        mdns: true,
        approve_manually: false,
        require_keys: false,
        proxies_need_keys: true,
        metrics_keys: None,
        origins: Vec::new(),
        schema_in_prompt: true,
        tls: TlsConfig::default(),
        literal_swap: false,
        copy_on_demand: true,
        shared_prefill: SharedPrefill::default(),
        clouds: BTreeMap::new(),
        node_name: String::new(),
        share: Share::default(),
        offload: true,
        laptop: LaptopConfig::default(),
        standby_copies: false,
        keep_awake: true,
        engine: EngineKind::Mlx,
        engine_program: None,
        knobs: EngineKnobs::default(),
        automatic_kv_budget: true,
        disk_cache: DiskCacheConfig::default(),
        speculation: true,
        loop_guard: true,
        tune: true,
        ignore_selftest: false,
        models: BTreeMap::new(),
        slos: SloSet::default(),
        timeouts: ProgressTimeouts::default(),
        probe_interval: Duration::from_secs(1),
        probe_power: true,
        first_model: crate::STARTER_MODEL.parse().ok(),
        probe_script: None,
        clock_script: None,
    }
}

/// Reads a file over the defaults; problems are added to `problems`.
pub(crate) fn parse(text: &str, problems: &mut Vec<String>) -> Config {
    let mut config = default();
    match text.parse::<Table>() {
        Ok(table) => {
            let mut reader = Reader { problems };
            reader
                .section(&table, "", |reader, name, value| read_entry(reader, "", name, value, &mut config));
        }
        Err(error) => problems.push(format!("the file is not TOML: {error}")),
    }
    config
}

/// Reads a setting or a table of `section`, and returns whether its full name is known.
fn read_entry(
    reader: &mut Reader<'_>,
    section: &str,
    name: &str,
    value: &Value,
    config: &mut Config,
) -> bool {
    // A quoted key with dots only looks like the name of a setting.
    if name.rsplit_once('.').map_or("", |(parent, _)| parent) != section {
        return false;
    }
    if name == "cloud" {
        config.clouds = cloud::clouds(reader, value);
    } else if name == "models" {
        config.models = model::models(reader, value);
    } else if let Some(row) = settings::by_key(name) {
        (row.field)(config).read(reader, name, value);
    } else if settings::is_section(name) {
        reader.nested(name, value, |reader, inner, value| read_entry(reader, name, inner, value, config));
    } else {
        return false;
    }
    true
}
