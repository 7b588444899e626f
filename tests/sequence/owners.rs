//! A machine whose owner declines the team for a while, and has memory for one of two private models.

use pomona_common::machine::capacity::RESERVE_BYTES;
use pomona_rig::sensors;
use pomona_tests::batches::CHAT;
use pomona_tests::{agent, model_folder};
use serde_json::{Value, json};

use crate::expected::Expected;
use crate::failure::{Outcome, fail, wait_for};
use crate::step::{MODELS, Step, machine_name};
use crate::vision;
use crate::world::{Endpoint, World};

/// The editor's model, and the batch client's.
const PRIVATE: [&str; 2] = ["gamma", "delta"];
/// Gives a model of 4.2 MiB.
const WIDTH: usize = 384;
const ROOM_MIB: u64 = 6;
/// A proxy's mark makes a request another person's, also on the owner's machine.
const STRANGER: (&str, &str) = ("via", "1.1 proxy");
const EDITOR: (&str, &str) = ("x-pomona-class", "interactive");
const BATCH: (&str, &str) = ("x-pomona-class", "batch");

/// Ends with the machine as it was.
pub(crate) fn go_private(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let owner = step.subject;
    let budget_mib = ((sensors::MEMORY_BYTES - RESERVE_BYTES) >> 20) - ROOM_MIB;
    world.run(owner, "config set node.share never")?;
    world.run(owner, &format!("config set engine.kv_budget_mib {budget_mib}"))?;
    restart(world, expected, owner);
    for (version, name) in (1..).zip(PRIVATE) {
        model_folder::write_wide(&world.path(name), version, WIDTH);
        world.run(owner, &format!("pull ./{name} --name {name}"))?;
    }

    batch_waits_behind_editor(world, expected, owner)?;
    for endpoint in world.endpoints(expected, &expected.team()) {
        spares_owner_and_is_ready_truly(world, endpoint, owner)?;
    }
    pruning_keeps_usable_copies(world, expected, step)?;

    for name in PRIVATE {
        world.run(step.at, &format!("model remove {name} --all"))?;
    }
    world.run(owner, "config unset engine.kv_budget_mib")?;
    world.run(owner, "config unset node.share")?;
    restart(world, expected, owner);
    Ok(())
}

fn restart(world: &mut World, expected: &Expected, machine: usize) {
    world.stop(machine);
    world.start(expected, machine);
}

fn batch_waits_behind_editor(world: &World, expected: &Expected, owner: usize) -> Outcome {
    let (own, [editors, other]) = (world.endpoints(expected, &[owner])[0], PRIVATE);
    let complete = || answering_node(own, editors, EDITOR);
    let loads = || world.machines[owner].log().matches(&format!("model loaded model={editors}")).count();
    wait_for("an owner's editor is answered", complete)?;
    let loads_before = loads();

    // The response is a stream that waits until it is dropped.
    let _waiting = wait_for("a batch request is accepted", || {
        let response = post(own, other, BATCH, true)?;
        (response.status() == 200).then_some(response).ok_or_else(|| format!("{own} refuses it"))
    })?;
    wait_for("a parked request counts as waiting", || {
        complete()?;
        let nodes = world.query(owner, "status")?["nodes"].take();
        let is_parked = nodes.as_array().into_iter().flatten().any(|node| node["parked"][other] == 1);
        is_parked.then_some(()).ok_or_else(|| format!("no node has parked it: {}", nodes[0]["target"]))
    })?;

    if loads() != loads_before {
        return fail("batch work does not displace an editor's model", format!("{editors} was loaded again"));
    }
    Ok(())
}

fn spares_owner_and_is_ready_truly(world: &World, endpoint: Endpoint, owner: usize) -> Outcome {
    let declining = world.machines[owner].node_id();
    let mut makers = Vec::new();
    let is_ready_truly = wait_for("a ready endpoint answers a request", || {
        let url = format!("http://127.0.0.1:{}/v1/ready", endpoint.port);
        let ready =
            agent().get(url).header(STRANGER.0, STRANGER.1).call().map_err(|error| error.to_string())?;
        let models = MODELS.into_iter().chain(PRIVATE).chain([vision::MODEL]);
        makers.extend(models.filter_map(|model| answering_node(endpoint, model, STRANGER).ok()));
        if ready.status() == 200 && makers.is_empty() {
            Err(format!("{endpoint} is ready, and answers no model"))
        } else {
            Ok(())
        }
    });

    if makers.contains(&declining) {
        return fail("a declining machine runs no other person's request", format!("asked at {endpoint}"));
    }
    is_ready_truly
}

/// Prunes a wanted model on all machines of the team but the owner's, and pulls it again where it came from.
fn pruning_keeps_usable_copies(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let Some(model) = step.choose(&expected.wanted_models()) else {
        return Ok(());
    };
    let (name, wanted) = (MODELS[model], expected.models[model]);
    let mut others = expected.present(|_| true);
    others.retain(|machine| *machine != step.subject);
    let is_usable = |world: &World| {
        others.iter().any(|machine| world.machines[*machine].path("node/models").join(name).exists())
    };
    if !is_usable(world) {
        return Ok(());
    }

    world.run(step.at, &format!("stop {name} --all"))?;
    for machine in expected.team().into_iter().filter(|machine| *machine != step.subject) {
        world.run(machine, "model prune --yes")?;
    }
    if !is_usable(world) {
        let detail = format!("{name} is left only on {}", machine_name(step.subject));
        return fail("no command loses the team's last usable copy", detail);
    }

    world.run(wanted.source, &format!("pull ./{name}-{} --name {name}", wanted.version)).map(drop)
}

/// The id of the node that has answered.
fn answering_node(endpoint: Endpoint, model: &str, header: (&str, &str)) -> Result<String, String> {
    let mut response = post(endpoint, model, header, false)?;
    match response.headers().get("x-pomona-node").filter(|_| response.status() == 200) {
        Some(node) => Ok(node.to_str().unwrap().to_owned()),
        None => Err(format!("{endpoint} answers {:?}", response.body_mut().read_json::<Value>())),
    }
}

fn post(
    endpoint: Endpoint,
    model: &str,
    (name, value): (&str, &str),
    is_streamed: bool,
) -> Result<ureq::http::Response<ureq::Body>, String> {
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    let body = json!({ "model": model, "max_tokens": 1, "stream": is_streamed, "messages": messages });
    let request = agent().post(format!("http://127.0.0.1:{}{CHAT}", endpoint.port)).header(name, value);
    request.send_json(body).map_err(|error| format!("{endpoint}: {error}"))
}
