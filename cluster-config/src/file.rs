//! The TOML file. Read value by value, so that one mistake does not hide the next.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::request::stage::SharedPrefill;
use pomona_common::{Class, ClassKnobs, EngineKnobs, Slo, SloSet};
use toml::{Table, Value};

use crate::disk_cache::DiskCacheConfig;
use crate::laptop::{self, LaptopConfig};
use crate::reader::Reader;
use crate::tls::TlsConfig;
use crate::{Config, EngineKind, cloud, model};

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
        metrics_keys: None,
        origins: Vec::new(),
        tls: TlsConfig::default(),
        literal_swap: false,
        copy_on_demand: true,
        shared_prefill: SharedPrefill::default(),
        clouds: BTreeMap::new(),
        node_name: String::new(),
        offload: true,
        laptop: LaptopConfig::default(),
        standby_copies: false,
        engine: EngineKind::Mlx,
        engine_program: None,
        knobs: EngineKnobs::default(),
        automatic_kv_budget: true,
        disk_cache: DiskCacheConfig::default(),
        speculation: true,
        loop_guard: true,
        tune: true,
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
    let table: Table = match text.parse() {
        Ok(table) => table,
        Err(error) => {
            problems.push(format!("the file is not TOML: {error}"));
            return config;
        }
    };
    let mut reader = Reader { problems };
    reader.section(&table, "", |reader, name, value| {
        match name {
            "state" => reader.path(name, value, &mut config.state),
            "http" => reader.nested(name, value, |reader, name, value| {
                match name {
                    "http.coordinator" => reader.address(name, value, &mut config.coordinator_http),
                    "http.node" => reader.address(name, value, &mut config.node_http),
                    "http.origins" => reader.origins(name, value, &mut config.origins),
                    _ => return false,
                }
                true
            }),
            "quic" => reader.nested(name, value, |reader, name, value| {
                match name {
                    "quic.listen" => reader.address(name, value, &mut config.quic),
                    "quic.node" => reader.address(name, value, &mut config.node_quic),
                    _ => return false,
                }
                true
            }),
            "discovery" => reader.nested(name, value, |reader, name, value| {
                match name {
                    "discovery.mdns" => reader.boolean(name, value, &mut config.mdns),
                    _ => return false,
                }
                true
            }),
            "tls" => tls(reader, value, &mut config.tls),
            "security" => security(reader, value, &mut config),
            "gates" => gates(reader, value, &mut config),
            "placement" => placement(reader, value, &mut config),
            "coordinator" => coordinator(reader, value, &mut config),
            "node" => node(reader, value, &mut config),
            "cloud" => config.clouds = cloud::clouds(reader, value),
            "engine" => engine(reader, value, &mut config),
            "models" => config.models = model::models(reader, value),
            "disk_cache" => disk_cache(reader, value, &mut config.disk_cache),
            "timeouts" => timeouts(reader, value, &mut config.timeouts),
            "probe" => probe(reader, value, &mut config),
            _ => return false,
        }
        true
    });
    config
}

fn coordinator(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("coordinator", value, |reader, name, value| {
        match name {
            "coordinator.shared_prefill" => {
                let mode = value.as_str().and_then(|text| text.parse().ok());
                reader.expect(name, mode, "\"auto\", \"off\" or \"always\"", &mut config.shared_prefill);
            }
            _ => return false,
        }
        true
    });
}

fn node(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("node", value, |reader, name, value| {
        match name {
            "node.name" => reader.text(name, value, &mut config.node_name),
            "node.offload" => reader.boolean(name, value, &mut config.offload),
            "node.max_slowdown" => {
                laptop::read_slowdown(reader, name, value, &mut config.laptop.max_slowdown)
            }
            "node.prefer_faster" => reader.boolean(name, value, &mut config.laptop.prefer_faster),
            "node.standby_copies" => reader.boolean(name, value, &mut config.standby_copies),
            "node.coordinators" => reader.addresses(name, value, &mut config.coordinators),
            _ => return false,
        }
        true
    });
}

fn tls(reader: &mut Reader<'_>, value: &Value, tls: &mut TlsConfig) {
    reader.nested("tls", value, |reader, name, value| {
        match name {
            "tls.certificate" => reader.optional_path(name, value, &mut tls.certificate),
            "tls.key" => reader.optional_path(name, value, &mut tls.key),
            "tls.issuer" => {
                let issuer = value.as_str().and_then(|text| text.parse().ok());
                reader.expect(name, issuer, "\"cluster\" or \"none\"", &mut tls.issuer);
            }
            _ => return false,
        }
        true
    });
}

fn security(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("security", value, |reader, name, value| {
        match name {
            "security.approve" => {
                let mut policy = String::new();
                reader.text(name, value, &mut policy);
                match policy.as_str() {
                    "token" => config.approve_manually = false,
                    "manual" => config.approve_manually = true,
                    other => {
                        reader.problems.push(format!("{name}: `{other}` is neither `token` nor `manual`"))
                    }
                }
            }
            "security.metrics_keys" => {
                let text = |item: &Value| item.as_str().map(str::to_owned);
                let names = value.as_array().and_then(|list| list.iter().map(text).collect());
                let expected = "a list of key names like [\"prometheus\"]";
                reader.expect(name, names.map(Some), expected, &mut config.metrics_keys);
            }
            "security.require_keys" => reader.boolean(name, value, &mut config.require_keys),
            _ => return false,
        }
        true
    });
}

fn placement(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("placement", value, |reader, name, value| {
        match name {
            "placement.copy_on_demand" => reader.boolean(name, value, &mut config.copy_on_demand),
            _ => return false,
        }
        true
    });
}

fn gates(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("gates", value, |reader, name, value| match name {
        "gates.swap" => {
            reader.nested(name, value, |reader, name, value| {
                if name != "gates.swap.literal" {
                    return false;
                }
                reader.boolean(name, value, &mut config.literal_swap);
                true
            });
            true
        }
        _ => false,
    });
}

fn disk_cache(reader: &mut Reader<'_>, value: &Value, cache: &mut DiskCacheConfig) {
    reader.nested("disk_cache", value, |reader, name, value| {
        match name {
            "disk_cache.max_mib" => reader.number(name, value, &mut cache.max_mib),
            "disk_cache.min_free_mib" => reader.number(name, value, &mut cache.min_free_mib),
            "disk_cache.daily_write_mib" => reader.number(name, value, &mut cache.daily_write_mib),
            "disk_cache.max_age_days" => reader.number(name, value, &mut cache.max_age_days),
            _ => return false,
        }
        true
    });
}

fn timeouts(reader: &mut Reader<'_>, value: &Value, timeouts: &mut ProgressTimeouts) {
    reader.nested("timeouts", value, |reader, name, value| {
        match name {
            "timeouts.progress_s" => reader.number(name, value, &mut timeouts.progress_s),
            "timeouts.batch_progress_s" => reader.number(name, value, &mut timeouts.batch_progress_s),
            "timeouts.min_prefill_tok_s" => reader.number(name, value, &mut timeouts.min_prefill_tok_s),
            _ => return false,
        }
        true
    });
}

fn probe(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("probe", value, |reader, name, value| {
        match name {
            "probe.interval_ms" => {
                let mut ms = 0;
                reader.number(name, value, &mut ms);
                config.probe_interval = Duration::from_millis(ms);
            }
            "probe.power" => reader.boolean(name, value, &mut config.probe_power),
            "probe.script" => reader.optional_path(name, value, &mut config.probe_script),
            _ => return false,
        }
        true
    });
}

fn engine(reader: &mut Reader<'_>, value: &Value, config: &mut Config) {
    reader.nested("engine", value, |reader, name, value| {
        match name {
            "engine.kind" => {
                let mut kind = String::new();
                reader.text(name, value, &mut kind);
                match engine_kind(&kind) {
                    Ok(kind) => config.engine = kind,
                    Err(problem) => reader.problems.push(format!("{name}: {problem}")),
                }
            }
            "engine.program" => reader.optional_path(name, value, &mut config.engine_program),
            "engine.total_slots" => reader.number(name, value, &mut config.knobs.total_slots),
            "engine.slice_ms" => reader.number(name, value, &mut config.knobs.slice_ms),
            "engine.speculation" => reader.boolean(name, value, &mut config.speculation),
            "engine.loop_guard" => reader.boolean(name, value, &mut config.loop_guard),
            "engine.tune" => reader.boolean(name, value, &mut config.tune),
            "engine.kv_budget_mib" => match value {
                Value::String(word) if word == "auto" => config.set_kv_budget(None),
                Value::Integer(mib @ 0..) => config.set_kv_budget(Some(mib.unsigned_abs())),
                _ => reader.problems.push(format!(
                    "{name}: must be \"auto\", or a whole number without quotes, not negative"
                )),
            },
            _ => {
                let class = Class::ALL.into_iter().find(|class| name == format!("engine.{class}"));
                let Some(class) = class else {
                    return false;
                };
                let (knobs, slo) = (config.knobs.class_mut(class), config.slos.class_mut(class));
                of_class(reader, name, value, knobs, slo);
            }
        }
        true
    });
}

fn of_class(reader: &mut Reader<'_>, section: &str, value: &Value, knobs: &mut ClassKnobs, slo: &mut Slo) {
    reader.nested(section, value, |reader, name, value| {
        match name.rsplit('.').next().unwrap_or_default() {
            "window_ms" => reader.number(name, value, &mut knobs.window_ms),
            "max_slots" => reader.number(name, value, &mut knobs.max_slots),
            "reserved_slots" => reader.number(name, value, &mut knobs.reserved_slots),
            "prefill_chunk" => reader.number(name, value, &mut knobs.prefill_chunk),
            "step_share" => reader.number(name, value, &mut knobs.step_share),
            "queue" => reader.number(name, value, &mut slo.queue),
            "wait_s" => reader.number(name, value, &mut slo.wait_s),
            _ => return false,
        }
        true
    });
}

/// The engine by its name in file and environment: `mlx`, `none`, `echo` or `echo:MS`.
pub(crate) fn engine_kind(text: &str) -> Result<EngineKind, String> {
    match text.split_once(':') {
        None if text == "mlx" => Ok(EngineKind::Mlx),
        None if text == "none" => Ok(EngineKind::None),
        None if text == "echo" => Ok(EngineKind::Echo { step_ms: 0 }),
        Some(("echo", ms)) => {
            let step_ms = ms.parse().map_err(|_| format!("`{ms}` is not a number of milliseconds"))?;
            Ok(EngineKind::Echo { step_ms })
        }
        _ => Err(format!("`{text}` is not an engine: use mlx, echo, echo:MILLISECONDS or none")),
    }
}
