use pomona_common::machine::conditions::Supply;
use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::unit::Reading;
use pomona_common::{ClassReason, KeyId};
use pomona_routing::standby::{NoCopy, Turn};

use super::*;

const TOKENS: u32 = 5000;

/// An agent's long turn, and nodes whose engines could all hold it.
fn long_turn() -> Scene {
    let mut scene = Scene::new();
    scene.request.class_reason = ClassReason::Default;
    scene.request.cache_salt = 0;
    scene.request.prompt = (0..TOKENS).collect();
    for node in &mut scene.nodes {
        node.context = Some(2 * TOKENS);
    }
    scene
}

/// The targets of a turn on `holder`, which asks for the copy if it is the ingress.
fn targets(scene: &Scene, holder: NodeId) -> Result<Vec<NodeId>, NoCopy> {
    scene.cluster().standby_targets(&Turn {
        request: scene.request.clone(),
        holder,
        ingress: scene.ingress,
        is_asked: scene.ingress == Some(holder),
    })
}

fn unplug(scene: &mut Scene, id: NodeId) {
    let report = Arc::make_mut(scene.node(id).report.as_mut().unwrap());
    report.machine.conditions.supply = Reading::Measured(Supply::Battery);
}

fn use_key(scene: &mut Scene, is_private: bool) {
    let (id, mut key) = (KeyId::from_bits(7), KeyRecord::new("agent", KeyHash([1; 32]), 0));
    key.terms.private = is_private;
    scene.state.keys.keys.insert(id, key);
    scene.request.cache_salt = id.cache_salt();
}

#[test]
fn a_turn_on_the_rack_is_copied_to_another_rack_machine_that_could_continue_it() {
    let none = || Err(NoCopy::NoTarget);
    let cases: &[Case<Result<Vec<NodeId>, NoCopy>>] = &[
        ("default", |_| {}, Ok(vec![SPARE])),
        ("busy", |scene| scene.fill_slots(SPARE), Ok(vec![SPARE])),
        ("holder drains", |scene| scene.drain(RACK), Ok(vec![SPARE])),
        ("key", |scene| use_key(scene, false), Ok(vec![SPARE])),
        ("private key", |scene| use_key(scene, true), Err(NoCopy::PrivateKey)),
        ("rented endpoint", |scene| scene.ingress = Some(RENTED), Err(NoCopy::NotVouched)),
        ("holder unplugged", |scene| unplug(scene, RACK), Err(NoCopy::OnBattery)),
        ("target unplugged", |scene| unplug(scene, SPARE), none()),
        ("target drains", |scene| scene.drain(SPARE), none()),
        ("no KV cache", |scene| scene.node(SPARE).context = None, none()),
        ("no room", |scene| scene.node(SPARE).context = Some(TOKENS), none()),
        ("other version", |scene| scene.node(SPARE).is_outdated = true, none()),
    ];
    check(long_turn, |scene| targets(scene, RACK), cases);
}

#[test]
fn other_machines_copy_to_the_rack_in_the_conversations_order() {
    let mut scene = long_turn();
    let order = scene.cluster().rendezvous_order(&scene.request);
    assert!(order == [RACK, SPARE] || order == [SPARE, RACK], "{order:?}");
    assert_eq!(targets(&scene, RENTED), Ok(order.clone()));
    assert_eq!(targets(&scene, LAPTOP), Err(NoCopy::Laptop));
    scene.ingress = Some(LAPTOP);
    assert_eq!(targets(&scene, LAPTOP), Ok(order));
}
