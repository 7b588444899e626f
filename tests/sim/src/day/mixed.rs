//! A team with Macs of several years, with the memory for KV caches that the product gives them by default.

use anyhow::Context;
use pomona_common::EngineKnobs;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_common::machine::chip::ChipSpeed;
use pomona_decide::offload::usual_comfort;
use pomona_tests::Random;

use crate::day::fleet::{Machine, PEOPLE};
use crate::engine::Disk;
use crate::mac::{DATA, Kind, Mac, kinds};
use crate::models::{Agent, editor};
use crate::node::Offload;
use crate::policy::Rules;
use crate::policy::by_load::ByLoad;
use crate::world::World;

const GIB: u64 = 1 << 30;
/// Chip, memory in GiB, and the laptop of `macs.toml` whose other numbers it gets. The rack comes after the people.
const FLEET: [(&str, u64, &str); 12] = [
    ("Apple M4", 24, "air-m4"),
    ("Apple M4", 24, "air-m4"),
    ("Apple M4 Pro", 48, "mbp14-m4-pro"),
    ("Apple M4 Pro", 48, "mbp14-m4-pro"),
    ("Apple M4 Pro", 48, "mbp14-m4-pro"),
    ("Apple M5 Pro", 48, "mbp14-m4-pro"),
    ("Apple M4 Max", 64, "mbp16-m4-max"),
    ("Apple M5 Max", 64, "mbp16-m4-max"),
    ("Apple M4", 32, "air-m4"),
    ("Apple M4 Pro", 48, "mbp14-m4-pro"),
    ("Apple M4 Pro", 48, "mbp14-m4-pro"),
    ("Apple M4 Max", 64, "mbp16-m4-max"),
];
/// Least memory of a Mac that holds the agents' model, in GiB.
const AGENT_MEMORY_GIB: u64 = 32;

/// The team's machines. The seed decides only the order of the rack's ids, which are random in the product too.
pub fn machines(seed: u64, agent: Agent) -> anyhow::Result<Vec<Machine>> {
    let kinds = kinds(DATA)?;
    let mut fleet = FLEET;
    let mut random = Random::new(seed);
    for index in PEOPLE..fleet.len() {
        fleet.swap(index, random.between(index as u64, FLEET.len() as u64) as usize);
    }
    let mut machines = Vec::new();
    for (index, (chip, memory_gib, like)) in fleet.into_iter().enumerate() {
        let mut kind = with_chip(kinds[like].clone(), chip, memory_gib)?;
        if index >= PEOPLE {
            kind = Kind {
                chip: kind.chip,
                memory_gib: kind.memory_gib,
                prefill_tok_s: kind.prefill_tok_s,
                decode_tok_s: kind.decode_tok_s,
                bandwidth_gb_s: kind.bandwidth_gb_s,
                ..kinds["mini-m4-pro"].clone()
            };
        }
        let has_agent = memory_gib >= AGENT_MEMORY_GIB;
        let weights = editor().weight_bytes + if has_agent { agent.record().weight_bytes } else { 0 };
        let memory = memory_gib * GIB;
        let budget = MemoryBudget::for_machine(memory, Some(GpuLimit::Unified(memory / 4 * 3)), weights);
        machines.push(Machine {
            comfort: usual_comfort(kind.role, &kind.chip),
            mac: Mac::new(kind),
            knobs: EngineKnobs { kv_budget_bytes: budget.kv, ..EngineKnobs::default() },
            has_agent,
        });
    }
    Ok(machines)
}

/// Gives a kind a chip's published prefill, and scales its decoding by the chip's bandwidth.
fn with_chip(mut kind: Kind, chip: &str, memory_gib: u64) -> anyhow::Result<Kind> {
    let speed = ChipSpeed::of(chip, memory_gib * GIB).with_context(|| format!("no speeds of an {chip}"))?;
    let bandwidth = speed.bandwidth_bytes_per_s as f64 / 1e9;
    kind.chip = chip.to_owned();
    kind.memory_gib.value = memory_gib as f64;
    kind.prefill_tok_s.value = f64::from(speed.reference_tokens_per_s);
    kind.decode_tok_s.value *= bandwidth / kind.bandwidth_gb_s.value;
    kind.bandwidth_gb_s.value = bandwidth;
    Ok(kind)
}

/// Gives every node a disk cache and the rules for unmarked turns, and the cluster these rules.
pub fn set_rules(world: &mut World, rules: Rules) {
    for node in &mut world.nodes {
        node.engine.set_disk(Some(Disk::default()));
        node.offload = Some(Offload::new(rules));
    }
    for coordinator in &mut world.coordinators {
        coordinator.by_load = (rules == Rules::ByLoad).then(ByLoad::default);
    }
}
