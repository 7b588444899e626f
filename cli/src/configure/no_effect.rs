//! Says why a setting does not act on this machine, and what does.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_admin::status::{STATUS, Status};
use pomona_admin::{knobs, shell_quoted, slo};
use pomona_cluster_config::{Config, EngineKind, agreed_values};
use pomona_common::{MachineRole, ModelName};

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::settings::apply_stored;

/// The setting is saved already, so a slow coordinator is not waited for.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Beginnings of the keys that only one part reads.
const OF_COORDINATOR: [&str; 7] =
    ["http.coordinator", "quic.listen", "security.approve", "placement.", "gates.", "coordinator.", "cloud."];
const OF_NODE: [&str; 6] = ["http.node", "quic.node", "node.share", "engine.", "models.", "disk_cache."];
const OF_LAPTOP: [&str; 4] =
    ["node.offload", "node.max_slowdown", "node.prefer_faster", "node.standby_copies"];

/// What the cluster and this machine's state decide in the file's place.
#[derive(Debug, Default)]
pub(super) struct MachineFacts {
    /// Its id, once a cluster has recorded its name.
    node: Option<String>,
    /// That name, if a coordinator responds.
    name: Option<String>,
    role: Option<MachineRole>,
    lacks_power_budget: bool,
    catalogue: Option<Vec<ModelName>>,
    is_plain_node: bool,
    is_plain_coordinator: bool,
    /// The cluster's knobs and service levels, by the keys that they replace.
    pub(super) agreed: BTreeMap<String, u32>,
    /// Whether `pomona listen` has opened `/v1`, and QUIC.
    is_opened: (bool, bool),
}

impl MachineFacts {
    /// `parts` are those that run here, or have a service.
    pub(super) fn read(config: &Config, parts: &[Part]) -> Self {
        let machine = Machine::of(config);
        let is_plain_node = machine.is_member();
        let node = config.state_folder().node_id();
        let node = node.filter(|_| is_plain_node || machine.has_coordinator());
        let status: Option<Status> = admin::call_within(config, QUERY_TIMEOUT, &STATUS, []);
        let mut nodes = status.iter().flat_map(|status| &status.nodes);
        let own = nodes.find(|one| Some(one.id) == node);
        let whole = status.as_ref().filter(|status| !status.restricted);
        let knobs = whole.and_then(|_| admin::call_within(config, QUERY_TIMEOUT, &knobs::SHOW, []));
        let slos = whole.and_then(|_| admin::call_within(config, QUERY_TIMEOUT, &slo::SHOW, []));
        let mut stored = config.clone();
        apply_stored(&mut stored);
        Self {
            name: own.map(|own| own.name.clone()),
            role: own.map(|own| own.role),
            lacks_power_budget: own.is_some_and(|own| own.connected && own.comfort_watts.is_none()),
            catalogue: whole.map(|status| status.models.iter().map(|one| one.record.name.clone()).collect()),
            node: node.map(|node| node.to_string()),
            is_plain_node,
            is_plain_coordinator: parts == [Part::Coordinator],
            agreed: agreed_values(
                knobs.as_ref().filter(|shown| shown.agreed).map(|shown| &shown.knobs),
                slos.as_ref().filter(|shown| !shown.history.is_empty()).map(|shown| &shown.slos),
            ),
            is_opened: (stored.coordinator_http != config.coordinator_http, stored.quic != config.quic),
        }
    }
}

/// `config` has the saved value of `key`.
pub(super) fn note(key: &str, config: &Config, machine: &MachineFacts) -> Option<String> {
    Some(format!("{key} does not take effect as set: {}.", reason(key, config, machine)?))
}

pub(super) fn reason(key: &str, config: &Config, machine: &MachineFacts) -> Option<String> {
    of_other_machine(key, machine)
        .or_else(|| of_cluster(key, config, machine))
        .or_else(|| of_other_setting(key, config, machine))
}

fn of_other_machine(key: &str, machine: &MachineFacts) -> Option<String> {
    let is_among = |keys: &[&str]| keys.iter().any(|start| key.starts_with(start));
    let why = if machine.is_plain_node && is_among(&OF_COORDINATOR) {
        "only coordinators read it, so set it on their machines"
    } else if machine.is_plain_coordinator && (is_among(&OF_NODE) || is_among(&OF_LAPTOP)) {
        "only nodes read it, and this machine runs none"
    } else if is_among(&OF_LAPTOP) && machine.role.is_some_and(|role| role != MachineRole::Laptop) {
        "it applies to laptops, and `pomona nodes` lists this machine as another kind"
    } else {
        return None;
    };
    Some(why.to_owned())
}

fn of_cluster(key: &str, config: &Config, machine: &MachineFacts) -> Option<String> {
    if key == "node.name" {
        let (node, name) = (machine.node.as_ref()?, pomona_node::default_name(config));
        let quoted = shell_quoted(&name);
        return (machine.name.as_ref() != Some(&name)).then(|| {
            format!("the cluster keeps this machine's name until an operator runs `pomona node rename {node} {quoted}`")
        });
    }
    machine.agreed.get(key).map(|agreed| replaced_by(key, *agreed))
}

/// Why a setting with an agreed value does not act.
pub(super) fn replaced_by(key: &str, agreed: u32) -> String {
    let name = key.trim_start_matches("engine.");
    let command = if name.ends_with(".queue") || name.ends_with(".wait_s") { "slo" } else { "knobs" };
    format!("the cluster's value of {agreed} replaces it, which `pomona {command} set {name}=VALUE` changes")
}

fn of_other_setting(key: &str, config: &Config, machine: &MachineFacts) -> Option<String> {
    let is_of_engine = ["engine.", "models.", "disk_cache."].iter().any(|start| key.starts_with(start));
    let why = match key {
        "http.coordinator" if machine.is_opened.0 => {
            "a restart takes its port, but it stays open to the network until `pomona listen --http --off`"
        }
        "quic.listen" if machine.is_opened.1 => {
            "a restart takes its port, but it stays open to the network until `pomona listen --off`"
        }
        _ if is_of_engine && key != "engine.kind" && config.engine == EngineKind::None => {
            "engine.kind is `none`"
        }
        "node.pace_agents" if config.laptop.pace_agents && machine.lacks_power_budget => {
            "this machine has no power budget, which `pomona node comfort --watts WATTS` sets"
        }
        _ if key.ends_with(".max_slots") => {
            let slots = config.knobs.capped_value(key.strip_prefix("engine.")?)?;
            return Some(format!("engine.total_slots leaves it {slots} slots, so raise that too"));
        }
        _ if key.ends_with(".draft_model") && !config.speculation => "engine.speculation is false",
        _ => return of_missing_model(key, config, machine.catalogue.as_ref()?),
    };
    Some(why.to_owned())
}

fn of_missing_model(key: &str, config: &Config, catalogue: &[ModelName]) -> Option<String> {
    let (name, setting) = key.strip_prefix("models.")?.rsplit_once('.')?;
    let (model, settings) = config.models.iter().find(|(model, _)| model.as_str() == name)?;
    let draft = settings.draft_model.iter().filter(|_| setting == "draft_model");
    let missing = [model].into_iter().chain(draft).find(|model| !catalogue.contains(model))?;
    Some(format!("the cluster has no model `{missing}`, so pull it, or use a name of `pomona models`"))
}

#[cfg(test)]
mod tests {
    use pomona_common::{KnobSet, SloSet};

    use super::*;

    fn said(file: &str, key: &str, machine: &MachineFacts) -> String {
        note(key, &Config::load(file, &BTreeMap::new()).unwrap(), machine).unwrap_or_default()
    }

    #[test]
    fn setting_that_does_not_act_says_why() {
        let rack = MachineFacts {
            node: Some("7".to_owned()),
            name: Some("mini".to_owned()),
            role: Some(MachineRole::Rack),
            catalogue: Some(vec!["a".parse().unwrap()]),
            is_plain_node: true,
            agreed: agreed_values(Some(&KnobSet::default()), Some(&SloSet::default())),
            ..MachineFacts::default()
        };
        let coordinator =
            MachineFacts { is_plain_coordinator: true, is_opened: (true, true), ..MachineFacts::default() };
        for (machine, file, key, why) in [
            (&rack, "node.name = 'a b'", "node.name", "`pomona node rename 7 'a b'`"),
            (&rack, "", "security.approve", "only coordinators"),
            (&rack, "", "cloud.a.url", "only coordinators"),
            (&rack, "", "node.offload", "laptops"),
            (&rack, "", "engine.slice_ms", "knobs set slice_ms="),
            (&rack, "", "engine.batch.window_ms", "knobs set batch.window_ms="),
            (&rack, "", "engine.batch.queue", "slo set batch.queue="),
            (&rack, "models.b.kv_bits = 8", "models.b.kv_bits", "no model `b`"),
            (&rack, "models.a.draft_model = 'c'", "models.a.draft_model", "no model `c`"),
            (&coordinator, "", "engine.tune", "only nodes"),
            (&coordinator, "", "http.coordinator", "--http --off"),
        ] {
            assert!(said(file, key, machine).contains(why), "{key}");
            assert_eq!(said(file, key, &MachineFacts::default()), "", "{key}");
        }
        for (file, key) in [
            ("node.name = 'mini'", "node.name"),
            ("models.a.kv_bits = 8", "models.a.kv_bits"),
            ("", "engine.total_slots"),
            ("", "http.origins"),
        ] {
            assert_eq!(said(file, key, &rack), "", "{key}");
        }
        let unagreed = MachineFacts::default();
        assert!(
            said("engine.batch.max_slots = 80", "engine.batch.max_slots", &unagreed).contains("64 slots")
        );
        assert_eq!(said("engine.batch.max_slots = 64", "engine.batch.max_slots", &unagreed), "");
        assert!(said("engine.kind = 'none'", "engine.tune", &rack).contains("`none`"));
        assert!(said("engine.speculation = false", "models.a.draft_model", &rack).contains("speculation"));
    }
}
