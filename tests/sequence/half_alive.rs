//! Faults of a machine that goes on running: a frozen engine, and a link that drops.

use std::process::Command;
use std::time::Duration;

use pomona_tests::send;

use crate::expected::{Expected, Part};
use crate::failure::Outcome;
use crate::step::{Kind, Step, machine_name};
use crate::world::World;
use crate::{doctor, isolation};

const NFT: &str = "/usr/sbin/nft";
const CUTS_MS: [u64; 3] = [900, 1500, 3000];

pub(crate) fn inject(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    if step.kind == Kind::FreezeEngine {
        return freeze_engine(world, step);
    }
    cut_follower(world, expected, step);
    Ok(())
}

fn freeze_engine(world: &mut World, step: &Step) -> Outcome {
    let machine = step.subject;
    let nodes = world.query(step.at, "nodes").unwrap_or_default();
    let own = nodes.as_array().into_iter().flatten().find(|node| node["name"] == machine_name(machine));
    let models = own.and_then(|node| node["report"]["engine"]["models"].as_object());
    if models.is_none_or(|models| models.is_empty()) {
        world.note(machine, "skipped: it has no model loaded");
        return Ok(());
    }

    let engine = world.machines[machine].engine_pid();
    world.note(machine, "its engine gets SIGSTOP");
    send("STOP", engine);
    let named = doctor::names(world, step.at, &["its engine does not respond"]);
    world.note(machine, "its engine gets SIGCONT");
    send("CONT", engine);
    named
}

/// The term is not checked, since a busy host can starve a leader too.
fn cut_follower(world: &mut World, expected: &Expected, step: &Step) {
    let mut followers = expected.present(|part| part == Part::Coordinator);
    followers.retain(|&machine| {
        world.query(machine, "status").is_ok_and(|status| status["raft"]["leads"] == false)
    });
    let machine = step.choose(&followers).unwrap_or(step.subject);
    if !isolation::is_isolated() || !std::path::Path::new(NFT).exists() {
        world.note(machine, "skipped: a cut needs root on Linux, and nftables");
        return;
    }

    let address = world.machines[machine].quic();
    let port = address.rsplit(':').next().unwrap();
    let time = Duration::from_millis(step.choose(&CUTS_MS).unwrap());
    let rules = format!("type filter hook input priority 0; udp sport {port} drop; udp dport {port} drop");

    world.note(machine, &format!("its coordinator's link drops for {time:?}"));
    nft(&format!("table inet cut{port} {{ chain input {{ {rules}; }}; }}"));
    std::thread::sleep(time);
    nft(&format!("delete table inet cut{port}"));
}

fn nft(command: &str) {
    assert!(Command::new(NFT).arg(command).status().unwrap().success(), "{command}");
}
