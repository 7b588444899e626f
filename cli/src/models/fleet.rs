//! The machines that models are judged on, in groups of equal hardware, and the node that a pull goes to.

use std::cmp::Reverse;

use pomona_admin::status::{NodeStatus, Status};
use pomona_cluster_config::Config;
use pomona_common::MachineRole;
use pomona_common::machine::capacity::GpuLimit;
use pomona_common::machine::chip::Tier;
use pomona_common::machine::report::ADOPTED_BACKEND;
use pomona_common::machine::speed::ModelSpeeds;
use pomona_decide::Availability;

use super::fit::{Hardware, MIN_AGENT_TOKENS, MacSpeed, fit};
use super::shape::Shape;
use crate::terminal::format;

/// Machines on which a model has the same context and speed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Group {
    /// Such as "M4 Pro, 48 GB".
    pub(crate) label: String,
    pub(crate) hardware: Hardware,
    pub(crate) members: Vec<Member>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) role: MachineRole,
    /// Whether it is the machine that runs this command.
    pub(crate) is_own: bool,
    /// Whether it is cordoned or draining, and so takes no new model.
    pub(crate) is_closed: bool,
    pub(crate) disk_free: Option<u64>,
    pub(crate) measured: ModelSpeeds,
}

/// The GPU of a machine, with the limit that its engine reports. Without one, a Mac is assumed to allow the common
/// three quarters of its memory.
fn gpu_of(chip: &str, memory: u64, limit: Option<u64>) -> Option<GpuLimit> {
    match Tier::of(chip) {
        Some(_) => Some(GpuLimit::Unified(limit.unwrap_or(memory / 4 * 3))),
        None => limit.map(GpuLimit::Dedicated),
    }
}

/// Returns `None` for a node that has not reported its memory.
pub(crate) fn hardware_of(node: &NodeStatus) -> Option<Hardware> {
    let report = node.report.as_deref()?;
    let chip = &report.machine.chip;
    let memory = report.machine.memory_total.value()?.get();
    let capacity = node.capacity.as_deref();
    let gpu = match capacity.and_then(|capacity| capacity.gpu_limit) {
        None if report.dequantizes => None,
        limit => gpu_of(chip, memory, limit).or(Some(GpuLimit::Unified(memory))),
    };
    let is_automatic = capacity.is_some_and(|capacity| capacity.is_automatic);
    Some(Hardware {
        memory,
        gpu,
        kv_budget: (!is_automatic).then_some(report.kv_budget_bytes),
        speed: gpu.and_then(|_| MacSpeed::of(chip, &report.machine.os, memory)),
    })
}

/// This machine as the planner sees it, or by its sensors and settings while its node is in no status.
pub(crate) fn own_hardware(config: &Config, status: &Status) -> Option<Hardware> {
    let id = config.state_folder().node_id();
    let reported = id.and_then(|id| status.node(id)).and_then(hardware_of);
    reported.or_else(|| probed_hardware(config, None))
}

/// This machine by its sensors and settings, and the GPU's limit if an engine has named it.
pub(crate) fn probed_hardware(config: &Config, gpu_limit: Option<u64>) -> Option<Hardware> {
    let memory = pomona_probe::usable_memory(config.probe_script.as_deref())?;
    let (chip, os) = pomona_probe::chip_and_os(config.probe_script.as_deref());
    Some(Hardware {
        memory,
        gpu: gpu_of(&chip, memory, gpu_limit),
        kv_budget: (!config.automatic_kv_budget).then_some(config.knobs.kv_budget_bytes),
        speed: MacSpeed::of(&chip, &os, memory),
    })
}

impl Group {
    pub(crate) fn new(chip: &str, hardware: Hardware, member: Member) -> Self {
        let device = match hardware.gpu {
            _ if Tier::of(chip).is_some() => format::printable(chip.trim_start_matches("Apple ")),
            Some(GpuLimit::Dedicated(_)) => "GPU".to_owned(),
            Some(GpuLimit::Unified(_)) | None => "CPU".to_owned(),
        };
        let memory = match hardware.gpu {
            Some(GpuLimit::Dedicated(bytes)) => bytes,
            _ => hardware.memory,
        };
        Self { label: format!("{device}, {} GB", memory.div_ceil(1 << 30)), hardware, members: vec![member] }
    }

    /// Returns `None` for a node that is away, or has no engine of its own.
    fn of_node(node: &NodeStatus, own_id: Option<&str>) -> Option<Self> {
        let report = node.report.as_deref().filter(|report| report.kv_budget_bytes > 0)?;
        let backend = report.engine.as_ref().map(|engine| engine.build.backend.as_str());
        if !node.approved || backend == Some(ADOPTED_BACKEND) {
            return None;
        }
        let member = Member {
            name: node.name.clone(),
            role: node.role,
            is_own: own_id == Some(node.id.to_string().as_str()),
            is_closed: node.availability != Availability::Open,
            disk_free: node.disk_free_bytes,
            measured: node.model_speeds.clone(),
        };
        Some(Self::new(&report.machine.chip, hardware_of(node)?, member))
    }

    /// The median speed of a model's answers on the members that have measured it.
    pub(crate) fn measured_tokens_per_s(&self, model: &str) -> Option<f64> {
        let all = self.members.iter().flat_map(|member| &member.measured);
        let own = all.filter(|(name, _)| name.as_str() == model);
        let mut times: Vec<_> = own.filter_map(|(_, speed)| speed.decode_ns_per_token).collect();
        times.sort_unstable();
        Some(1e9 / (*times.get(times.len() / 2)?).max(1) as f64)
    }
}

/// The cluster's nodes that can load a model, with the most memory first.
pub(crate) fn of_cluster(status: &Status, own_id: Option<&str>) -> Vec<Group> {
    merged(status.nodes.iter().filter_map(|node| Group::of_node(node, own_id)))
}

fn merged(machines: impl Iterator<Item = Group>) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for machine in machines {
        let is_equal =
            |group: &&mut Group| group.label == machine.label && group.hardware == machine.hardware;
        match groups.iter_mut().find(is_equal) {
            Some(group) => group.members.extend(machine.members),
            None => groups.push(machine),
        }
    }
    groups.sort_by_key(|group| Reverse(group.hardware.memory));
    groups
}

/// Selects the machine for a new model among those that it fits. An agent's context counts first, then this machine,
/// then a rack before a laptop before a rented Mac, then speed.
pub(crate) fn destination<'a>(shape: &Shape, groups: &'a [Group]) -> Option<&'a Member> {
    let needed = shape.trained_tokens.unwrap_or(0).min(MIN_AGENT_TOKENS);
    let fitting = groups.iter().filter_map(|group| Some((group, fit(shape, group.hardware)?)));
    let members = fitting.flat_map(|(group, fit)| group.members.iter().map(move |member| (member, fit)));
    let has_disk = |member: &Member| member.disk_free.is_none_or(|free| free > shape.download_bytes);
    let open = members.filter(|(member, _)| !member.is_closed && has_disk(member));
    let best = open.max_by_key(|(member, fit)| {
        (
            fit.context.unwrap_or(0) >= needed,
            member.is_own,
            member.role == MachineRole::Rack,
            member.role != MachineRole::Rented,
            fit.tokens_per_s.map(|speed| speed as u64),
            fit.context,
            member.disk_free,
        )
    });
    best.map(|(member, _)| member)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::models::built_in::tests::shape;
    use crate::models::fit::tests::mac;

    pub(crate) fn machine(name: &str, chip: &str, memory_gib: u64, role: MachineRole) -> Group {
        let member = Member { name: name.to_owned(), role, ..Member::default() };
        Group::new(chip, mac(chip, memory_gib, 9), member)
    }

    #[test]
    fn equal_macs_form_one_group() {
        let kinds = [("Apple M4", 16), ("Apple M4 Pro", 48)].into_iter().cycle();
        let machines = kinds.map(|(chip, gib)| machine("mini", chip, gib, MachineRole::Rack));
        let groups = merged(machines.take(200));
        let found: Vec<_> = groups.iter().map(|group| (group.label.as_str(), group.members.len())).collect();
        assert_eq!(found, [("M4 Pro, 48 GB", 100), ("M4, 16 GB", 100)]);
    }

    #[test]
    fn a_pull_stays_here_if_the_model_fits_and_else_goes_to_an_open_rack() {
        let mut groups = [
            machine("laptop", "Apple M4", 16, MachineRole::Laptop),
            machine("mini", "Apple M4 Pro", 48, MachineRole::Rack),
            machine("hosted", "Apple M3 Ultra", 96, MachineRole::Rented),
        ];
        groups[0].members[0].is_own = true;
        let goes_to = |part, groups: &[Group]| Some(destination(&shape(part), groups)?.name.clone());
        assert_eq!(goes_to("Qwen3.5-9B", &groups).unwrap(), "laptop");
        assert_eq!(goes_to("Qwen3.8-27B", &groups).unwrap(), "mini");
        assert_eq!(goes_to("gpt-oss-120b", &groups).unwrap(), "hosted");
        groups[1].members[0].is_closed = true;
        assert_eq!(goes_to("Qwen3.8-27B", &groups).unwrap(), "hosted");
        groups[2].members[0].disk_free = Some(1 << 30);
        assert_eq!(goes_to("Qwen3.8-27B", &groups), None);
    }
}
