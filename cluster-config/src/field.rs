//! The types of settings: how each is read from the file and from a variable, and how it is shown.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use pomona_common::request::stage::SharedPrefill;
use pomona_common::{HostPort, Share};
use serde_json::{Value as Json, json};
use toml::Value;

use crate::laptop::{self, SLOWDOWN, is_slowdown};
use crate::reader::{Reader, origin};
use crate::tls::Issuer;
use crate::{Config, EngineKind};

const WHOLE_NUMBER: &str = "a whole number from 0 up, without a unit";

/// A setting's place in a [`Config`].
pub(crate) enum Field<'a> {
    Bool(&'a mut bool),
    U32(&'a mut u32),
    U64(&'a mut u64),
    Millis(&'a mut Duration),
    /// Empty if it is not set.
    Name(&'a mut String),
    Path(&'a mut PathBuf),
    OptionalPath(&'a mut Option<PathBuf>),
    Address(&'a mut SocketAddr),
    Coordinators(&'a mut Vec<HostPort>),
    Origins(&'a mut Vec<String>),
    KeyNames(&'a mut Option<Vec<String>>),
    /// True for `manual`, and false for `token`.
    Approval(&'a mut bool),
    Issuer(&'a mut Issuer),
    SharedPrefill(&'a mut SharedPrefill),
    Share(&'a mut Share),
    Slowdown(&'a mut Option<f64>),
    Engine(&'a mut EngineKind),
    /// MiB or `auto`, which set two fields.
    KvBudget(&'a mut Config),
}

impl Field<'_> {
    /// Sets it from the file, or notes a problem.
    pub(crate) fn read(self, reader: &mut Reader<'_>, key: &str, value: &Value) {
        match self {
            Self::Bool(target) => reader.boolean(key, value, target),
            Self::U32(target) => reader.number(key, value, target),
            Self::U64(target) => reader.number(key, value, target),
            Self::Millis(target) => {
                let mut ms = 0;
                reader.number(key, value, &mut ms);
                *target = Duration::from_millis(ms);
            }
            Self::Name(target) => reader.text(key, value, target),
            Self::Path(target) => reader.path(key, value, target),
            Self::OptionalPath(target) => reader.optional_path(key, value, target),
            Self::Address(target) => reader.address(key, value, target),
            Self::Coordinators(target) => reader.addresses(key, value, target),
            Self::Origins(target) => reader.origins(key, value, target),
            Self::KeyNames(target) => reader.key_names(key, value, target),
            Self::Issuer(target) => reader.word(key, value, "\"cluster\" or \"none\"", target),
            Self::SharedPrefill(target) => reader.word(key, value, "\"auto\", \"off\" or \"always\"", target),
            Self::Share(target) => reader.word(key, value, "\"always\", \"mains\" or \"never\"", target),
            Self::Slowdown(target) => laptop::read_slowdown(reader, key, value, target),
            // These are the same text in the file as in a variable.
            Self::Approval(_) | Self::Engine(_) => {
                let mut text = String::new();
                reader.text(key, value, &mut text);
                if let Err(problem) = self.parse(&text) {
                    reader.problems.push(format!("{key}: {problem}"));
                }
            }
            Self::KvBudget(config) => match value {
                Value::String(word) if word == "auto" => config.set_kv_budget(None),
                Value::Integer(mib @ 0..) => config.set_kv_budget(Some(mib.unsigned_abs())),
                _ => reader
                    .problems
                    .push(format!("{key}: must be \"auto\", or a whole number without quotes, not negative")),
            },
        }
    }

    /// Sets it from a variable. The error is the problem, without the variable's name.
    pub(crate) fn parse(self, text: &str) -> Result<(), String> {
        match self {
            Self::Bool(target) => *target = parse(text, "true or false")?,
            Self::U32(target) => *target = parse(text, WHOLE_NUMBER)?,
            Self::U64(target) => *target = parse(text, WHOLE_NUMBER)?,
            Self::Millis(target) => *target = Duration::from_millis(parse(text, WHOLE_NUMBER)?),
            Self::Name(target) => *target = text.trim().to_owned(),
            Self::Path(target) => *target = text.into(),
            Self::OptionalPath(target) => *target = Some(text.into()),
            Self::Address(target) => *target = parse(text, "an address and port like 127.0.0.1:7710")?,
            Self::Coordinators(target) => *target = coordinators(text)?,
            Self::Origins(target) => *target = origins(text)?,
            Self::KeyNames(target) => *target = Some(text.split(',').map(str::to_owned).collect()),
            Self::Approval(target) => *target = is_manual(text)?,
            Self::Issuer(target) => *target = parse(text, "cluster or none")?,
            Self::SharedPrefill(target) => *target = parse(text, "auto, off or always")?,
            Self::Share(target) => *target = parse(text, "always, mains or never")?,
            Self::Slowdown(target) => *target = Some(slowdown(text)?),
            Self::Engine(target) => *target = engine_kind(text)?,
            Self::KvBudget(config) => config.set_kv_budget(kv_budget_mib(text)?),
        }
        Ok(())
    }

    /// The value as the file would have it; `Null` if it is not set.
    pub(crate) fn show(self) -> Json {
        match self {
            Self::Bool(value) => json!(value),
            Self::U32(value) => json!(value),
            Self::U64(value) => json!(value),
            Self::Millis(duration) => json!(duration.as_millis() as u64),
            Self::Name(name) if name.is_empty() => Json::Null,
            Self::Name(name) => json!(name),
            Self::Path(path) | Self::OptionalPath(Some(path)) => json!(path.to_string_lossy()),
            Self::OptionalPath(None) => Json::Null,
            Self::Address(address) => json!(address.to_string()),
            Self::Coordinators(addresses) => addresses.iter().map(ToString::to_string).collect(),
            Self::Origins(origins) => json!(origins),
            Self::KeyNames(names) => json!(names),
            Self::Approval(true) => json!("manual"),
            Self::Approval(false) => json!("token"),
            Self::Issuer(Issuer::None) => json!("none"),
            Self::Issuer(Issuer::Cluster) => json!("cluster"),
            Self::SharedPrefill(mode) => json!(mode.as_str()),
            Self::Share(share) => json!(share.as_str()),
            Self::Slowdown(factor) => json!(factor),
            Self::Engine(EngineKind::Mlx) => json!("mlx"),
            Self::Engine(EngineKind::None) => json!("none"),
            Self::Engine(EngineKind::Echo { step_ms: 0 }) => json!("echo"),
            Self::Engine(EngineKind::Echo { step_ms }) => json!(format!("echo:{step_ms}")),
            Self::KvBudget(config) if config.automatic_kv_budget => json!("auto"),
            Self::KvBudget(config) => json!(config.knobs.kv_budget_bytes >> 20),
        }
    }
}

/// Reads a variable's text, or says what was expected.
pub(crate) fn parse<T: FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| format!("`{text}` is not {expected}"))
}

fn coordinators(list: &str) -> Result<Vec<HostPort>, String> {
    let addresses = list.split(',').map(|text| HostPort::parse(text.trim(), HostPort::COORDINATOR_PORT));
    addresses.collect::<Result<_, _>>().map_err(|error| error.to_string())
}

fn origins(list: &str) -> Result<Vec<String>, &'static str> {
    let origins: Option<Vec<String>> = list.split(',').map(origin).collect();
    origins.ok_or("must be origins like http://localhost:3000, with commas between them")
}

fn is_manual(policy: &str) -> Result<bool, String> {
    match policy {
        "token" => Ok(false),
        "manual" => Ok(true),
        other => Err(format!("`{other}` is neither `token` nor `manual`")),
    }
}

fn slowdown(text: &str) -> Result<f64, String> {
    let factor = text.trim().parse().ok().filter(|factor| is_slowdown(*factor));
    factor.ok_or_else(|| format!("`{text}` is not {SLOWDOWN}"))
}

fn engine_kind(text: &str) -> Result<EngineKind, String> {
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

/// `None` is `auto`.
fn kv_budget_mib(text: &str) -> Result<Option<u64>, String> {
    if text.trim() == "auto" {
        return Ok(None);
    }
    parse(text, "auto or a whole number from 0 up, without a unit").map(Some)
}
