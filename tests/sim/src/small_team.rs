//! A small team whose Macs have memory for one of two large models, and what must hold for its owners and editors.

pub mod classes;
pub mod owners;

use pomona_common::{Class, EngineKnobs, MachineRole, ModelName, ModelRecord};

use crate::cluster::{founding, node_id};
use crate::mac::{DATA, Mac, kinds};
use crate::models::Agent;
use crate::node::Node;
use crate::world::client::ClientRequest;
use crate::world::{World, addresses};

/// Milliseconds in which a Mac loads either model.
pub const LOAD_MS: u64 = 8_000;
/// Milliseconds after which the first plan is made and loaded.
pub const READY_MS: u64 = 20_000;
const COORDINATORS: u64 = 3;
const MEMORY_GIB: f64 = 36.0;

/// The first one is loaded at the start.
pub fn models() -> [ModelRecord; 2] {
    [Agent::Large.record(), Agent::LargeExperts.record()]
}

/// A cluster of Macs with these roles and stores.
pub fn world(seed: u64, macs: Vec<(MachineRole, Vec<ModelRecord>)>) -> World {
    let kinds = kinds(DATA).expect("the data file is as described");
    let roles: Vec<_> = macs.iter().map(|(role, _)| *role).collect();

    let mut nodes = Vec::new();
    for (number, (role, stored)) in macs.into_iter().enumerate() {
        let kind = if role == MachineRole::Laptop { "mbp16-m4-max" } else { "mini-m4-pro" };
        let mut mac = Mac::new(kinds[kind].clone());
        mac.kind.memory_gib.value = MEMORY_GIB;

        let mut node =
            Node::new(node_id(number), mac, EngineKnobs::default(), stored, &addresses(COORDINATORS));
        (node.load_ms, node.reports_use) = (LOAD_MS, true);
        nodes.push(node);
    }
    World::new(seed, COORDINATORS, nodes, &founding(&roles, &models()))
}

/// A request whose prompt shares no prefix with those of another `salt`.
pub fn request(model: &ModelName, class: Class, salt: u64, prompt_tokens: u32, tokens: u32) -> ClientRequest {
    let prompt = (0..prompt_tokens).map(|position| (salt as u32).wrapping_add(position)).collect();
    ClientRequest::new(model.clone(), class, prompt, tokens)
}

/// An editor's completion of four tokens.
pub fn completion(model: &ModelName, salt: u64) -> ClientRequest {
    ClientRequest { is_marked: true, ..request(model, Class::Interactive, salt, 16, 4) }
}
