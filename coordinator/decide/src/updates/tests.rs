use std::assert_matches;

use pomona_common::ModelDigests;

use super::*;
use crate::{Command, NodeRecord, Reply, apply, plan};

const OPERATOR: NodeId = NodeId::from_bits(1);
const MINI: NodeId = NodeId::from_bits(2);
const LAPTOP: NodeId = NodeId::from_bits(3);

fn name() -> ModelName {
    "m".parse().unwrap()
}

fn version(number: u64, replaces: &[u64]) -> ModelVersion {
    let digests = |number: &u64| ModelDigests { weights: format!("w{number}"), ..ModelDigests::default() };
    ModelVersion {
        record: ModelRecord {
            name: name(),
            digests: digests(&number),
            weight_bytes: 16 << 30,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s: number,
        },
        files: format!("f{number}"),
        replaces: replaces.iter().map(digests).collect(),
    }
}

/// An operator's laptop, a mini and a colleague's laptop, which all serve version 1.
struct World {
    state: ClusterState,
    inventory: Inventory,
    operators: BTreeSet<NodeId>,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            state: ClusterState::default(),
            inventory: Inventory::new(),
            operators: BTreeSet::from([OPERATOR]),
        };
        world.state.catalogue.insert(name(), version(1, &[]).record);
        for (id, role) in
            [(OPERATOR, MachineRole::Laptop), (MINI, MachineRole::Rack), (LAPTOP, MachineRole::Laptop)]
        {
            let record = NodeRecord { role, approved: true, ..NodeRecord::default() };
            world.state.nodes.insert(id, record);
            let target = world.state.plan.nodes.entry(id).or_default();
            target.models.insert(name(), String::new());
            world.set_current(id, version(1, &[]));
        }
        world
    }

    fn set_current(&mut self, id: NodeId, version: ModelVersion) {
        let node = NodeInventory {
            stored: vec![version.record.clone()],
            loaded: BTreeSet::from([name()]),
            serves: true,
            ..NodeInventory::default()
        };
        self.inventory.insert(id, node);
        self.versions(id).current = Some(version);
    }

    fn node(&mut self, id: NodeId) -> &mut NodeInventory {
        self.inventory.get_mut(&id).unwrap()
    }

    fn versions(&mut self, id: NodeId) -> &mut ModelVersions {
        self.node(id).versions.entry(name()).or_default()
    }

    fn stage(&mut self, id: NodeId, version: ModelVersion, test_load: Option<TestLoad>) {
        let versions = self.versions(id);
        versions.next = Some(version);
        versions.test_load = test_load;
    }

    fn updates(&self) -> Updates<'_> {
        Updates { state: &self.state, inventory: &self.inventory, operators: &self.operators }
    }

    fn proposed(&self) -> Option<u64> {
        let proposal = self.updates().proposal(&name())?;
        Some(proposal.version.record.created_s)
    }

    fn copied_to(&self) -> Vec<NodeId> {
        self.updates().copies().iter().map(|copy| copy.node).collect()
    }

    fn update(&mut self, version: ModelVersion) -> Reply {
        apply(&mut self.state, &Command::UpdateModel(Box::new(version)))
    }
}

#[test]
fn only_an_operator_proposes_and_only_against_the_catalogues_version() {
    let mut world = World::new();
    world.stage(LAPTOP, version(2, &[1]), None);
    assert_eq!((world.proposed(), world.copied_to()), (None, vec![]));
    world.stage(OPERATOR, version(2, &[7]), None);
    assert_eq!(world.proposed(), None);
    assert_matches!(world.update(version(2, &[7])), Reply::Refused(_));
    world.stage(OPERATOR, version(3, &[1]), None);
    assert_eq!((world.proposed(), world.copied_to()), (Some(3), vec![MINI, LAPTOP]));
}

#[test]
fn the_switch_waits_for_the_rack_and_not_for_a_slow_laptop() {
    let (mut world, new) = (World::new(), version(2, &[1]));
    world.stage(OPERATOR, new.clone(), Some(TestLoad::Passed));
    for (test_load, is_ready) in
        [(None, false), (Some(TestLoad::failed("too large")), false), (Some(TestLoad::Passed), true)]
    {
        assert!(!world.updates().is_ready(&new));
        world.stage(MINI, version(2, &[]), test_load);
        assert_eq!(world.updates().is_ready(&new), is_ready);
    }
    world.inventory.remove(&MINI);
    assert!(!world.updates().is_ready(&new), "without a rack, laptops are awaited");
}

#[test]
fn a_laptop_on_battery_holds_up_no_update_and_keeps_its_order() {
    let (mut world, new) = (World::new(), version(2, &[1]));
    world.stage(OPERATOR, new.clone(), Some(TestLoad::Passed));
    world.inventory.remove(&MINI);
    world.state.nodes.remove(&MINI);
    assert!(!world.updates().is_ready(&new), "on mains it is awaited");

    world.node(LAPTOP).supply = Some(pomona_common::machine::conditions::Supply::Battery);
    assert!(world.updates().is_ready(&new));
    assert_eq!(world.copied_to(), [LAPTOP]);
}

#[test]
fn a_laptop_never_becomes_the_only_machine_with_the_racks_model() {
    let (mut world, new) = (World::new(), version(2, &[1]));
    for id in [OPERATOR, LAPTOP] {
        world.stage(id, new.clone(), Some(TestLoad::Passed));
    }
    world.inventory.remove(&MINI);
    assert!(!world.updates().is_ready(&new), "the rack is away");

    world.set_current(MINI, version(1, &[]));
    world.state.plan.nodes.clear();
    assert!(!world.updates().is_ready(&new), "the model is not loaded");
    assert_eq!(world.copied_to(), [MINI]);
    world.stage(MINI, version(2, &[]), None);
    assert!(world.updates().is_ready(&new));
}

#[test]
fn a_full_disk_or_unknown_versions_stops_the_update() {
    let (mut world, new) = (World::new(), version(2, &[1]));
    world.stage(OPERATOR, new.clone(), Some(TestLoad::Passed));
    world.node(MINI).disk_free = Some(17 << 30);
    world.node(LAPTOP).versions.clear();
    let holders = world.updates().holders(&new);
    assert_matches!(&holders[&MINI], HolderStage::Failed(why) if why.contains("disk"));
    assert_matches!(&holders[&LAPTOP], HolderStage::Blocked(why) if why.contains("not reported"));
    assert!(!world.updates().is_ready(&new));
    assert_eq!(world.copied_to(), []);
}

#[test]
fn a_returning_node_keeps_its_place_and_is_updated_but_an_unrelated_model_is_not() {
    let mut world = World::new();
    for new in [version(2, &[1]), version(3, &[2])] {
        assert_eq!(world.update(new), Reply::Done);
    }
    world.set_current(OPERATOR, version(3, &[2, 1]));
    world.set_current(LAPTOP, version(9, &[]));
    let copies = world.updates().copies();
    assert_eq!(copies.len(), 1);
    assert_eq!((copies[0].node, &copies[0].sources), (MINI, &vec![OPERATOR]));
    let moves = plan(&world.state, &world.inventory, 0).step.unwrap().moves;
    let unloaded: Vec<_> = moves.iter().filter(|one| !one.load).map(|one| one.node).collect();
    assert_eq!(unloaded, [LAPTOP]);
}

#[test]
fn an_update_is_repeated_after_a_restore_but_not_after_a_rollback() {
    let mut world = World::new();
    world.set_current(OPERATOR, version(3, &[2, 1]));
    assert_eq!(world.proposed(), Some(3));
    assert_eq!(world.update(version(3, &[2, 1])), Reply::Done);
    assert_eq!(world.proposed(), None);

    let mut rollback = version(1, &[3]);
    rollback.record.created_s = 4;
    assert_eq!(world.update(rollback), Reply::Done);
    assert_eq!((world.proposed(), world.copied_to()), (None, vec![OPERATOR]));
}

#[test]
fn changed_stop_tokens_reach_every_copy_although_the_digests_stay() {
    let mut world = World::new();
    let mut mended = version(1, &[1]);
    mended.files = "other".into();
    mended.record.created_s = 2;
    world.set_current(OPERATOR, mended.clone());
    assert_eq!(world.proposed(), Some(2));
    assert!(world.updates().is_ready(&mended));
    assert_eq!(world.update(mended), Reply::Done);
    assert_eq!((world.proposed(), world.copied_to()), (None, vec![MINI, LAPTOP]));
}
