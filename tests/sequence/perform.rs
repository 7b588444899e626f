//! Turns a step into commands and signals.

use std::time::Duration;

use pomona_tests::model_folder;

use crate::expected::{Expected, Part};
use crate::failure::{Outcome, fail, wait_for};
use crate::step::{Kind, MODELS, Step, key_name, machine_name};
use crate::world::World;
use crate::{
    chats, checks, faults, former_coordinator, gpu, half_alive, jobs, owners, recovered_copy, refusals,
    replicas,
};

/// Longer than the silence after which a node is lost.
const FREEZE: Duration = Duration::from_secs(3);
/// No wanted model reaches this version.
const REFUSED_VERSION: usize = 90;
const RENT: &str = "token create --role rented --lease-hours 720";

/// Brings an empty world to [`Expected::founded`].
pub(crate) fn found(world: &mut World, expected: &Expected) -> Outcome {
    world.add_machine();
    pull(world, expected, 0, 0)?;
    world.start(expected, 0);
    Ok(())
}

/// `expected` is the cluster after the step.
pub(crate) fn perform(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let Step { at, subject, .. } = *step;
    let node = machine_name(subject);
    let line = match step.kind {
        Kind::PullNew | Kind::PullUnchanged => return pull(world, expected, at, subject),
        Kind::PullChanged => {
            pull(world, expected, at, subject)?;
            return chats::is_updated_on(world, expected, at, subject);
        }
        Kind::PullBroken | Kind::PullWithoutGrant => return refused_pull(world, expected, step),
        Kind::RemoveModel => format!("model remove {} --all", MODELS[subject]),
        Kind::AddRack => return join(world, expected, step, "token create --role rack"),
        Kind::AddLaptop => return join(world, expected, step, "token create"),
        Kind::AddOperator => return join(world, expected, step, "token create --operator ada"),
        Kind::AddRented => return join(world, expected, step, RENT),
        Kind::AddCoordinator | Kind::Promote => return join(world, expected, step, "coordinator add"),
        Kind::Move => return move_away(world, expected, subject),
        Kind::Drain => format!("node drain {node} --within 2 --wait"),
        Kind::Uncordon => format!("node uncordon {node}"),
        Kind::Evict => format!("node evict {node} --yes"),
        Kind::Backup => {
            let _ = std::fs::remove_file(world.path("last.backup"));
            "backup last.backup".to_owned()
        }
        Kind::Restore => return restore(world, expected, subject),
        Kind::CreateKey => {
            let (limit, value) = expected.keys[&subject].limit;
            let line = format!("key create {} --limit {limit}={value}", key_name(subject));
            return issue_secret(world, at, &line);
        }
        Kind::RotateKey => {
            let line = format!("key rotate {} --grace-hours 0", key_name(subject));
            return issue_secret(world, at, &line);
        }
        Kind::LimitKey => {
            let (limit, value) = expected.keys[&subject].limit;
            format!("key change {} --limit {limit}={value}", key_name(subject))
        }
        Kind::RevokeKey => format!("key revoke {}", key_name(subject)),
        Kind::Restart
        | Kind::Kill
        | Kind::KillAll
        | Kind::Freeze
        | Kind::SwitchOff
        | Kind::FallAsleep
        | Kind::Return => {
            signal(world, expected, step);
            return Ok(());
        }
        Kind::LoseQuorum
        | Kind::JumpClock
        | Kind::CutPower
        | Kind::FillDisk
        | Kind::Stall
        | Kind::SignalCommand => {
            return faults::inject(world, expected, step);
        }
        Kind::FormerCoordinator => return former_coordinator::returns(world, expected, step),
        Kind::RecoveredCopy => return recovered_copy::appears(world, expected, step),
        Kind::LoseDatabases => return replicas::lose_databases(world, expected, step),
        Kind::FreezeEngine | Kind::CutFollower => return half_alive::inject(world, expected, step),
        Kind::FailGpu => return gpu::fails_once(world, expected, step),
        Kind::GoPrivate => return owners::go_private(world, expected, step),
        Kind::Submit | Kind::SubmitWithKey => return jobs::submit(world, expected, step),
        Kind::Cancel => return cancel(world, expected, step),
        Kind::Mistake | Kind::CommandWithoutGrant => {
            return refusals::check(world, expected, at, &refusals::command(expected, step));
        }
    };
    world.run(at, &line).map(drop)
}

fn pull(world: &mut World, expected: &Expected, at: usize, model: usize) -> Outcome {
    let name = MODELS[model];
    let version = expected.models[model].version;
    let folder = format!("{name}-{version}");
    model_folder::write(&world.path(&folder), version);
    world.run(at, &format!("pull ./{folder} --name {name}")).map(drop)
}

fn refused_pull(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let is_broken = step.kind == Kind::PullBroken;
    let folder = if is_broken { "broken" } else { "changed" };
    model_folder::write(&world.path(folder), REFUSED_VERSION);
    if is_broken {
        model_folder::truncate_weights(&world.path(folder));
    }
    let line = format!("pull ./{folder} --name {}", MODELS[step.subject]);
    refusals::check(world, expected, step.at, &line)
}

/// Joins a new machine or a member with the token of this command, and starts it.
fn join(world: &mut World, expected: &Expected, step: &Step, command: &str) -> Outcome {
    let machine = step.subject;
    let line = format!("{command} --name {}", machine_name(machine));
    let token = world.run_for(step.at, &line, "token")?;
    if step.kind == Kind::Promote {
        world.stop(machine);
    } else {
        world.add_machine();
    }
    let mut coordinators = expected.team();
    coordinators.retain(|&other| other != machine && expected.is_coordinator(other));
    let address = world.machines[step.choose(&coordinators).unwrap()].quic();
    world.run(machine, &format!("join {token} --coordinator {address}"))?;
    world.start(expected, machine);
    Ok(())
}

/// Revokes the grant that the move gives, so that the machine is a plain node in later steps.
fn move_away(world: &mut World, expected: &Expected, machine: usize) -> Outcome {
    let printed = world.run(machine, "coordinator move")?;
    let grant = printed.split_once("still operates the cluster, as `");
    let Some((operator, _)) = grant.and_then(|(_, rest)| rest.split_once('`')) else {
        return fail("a move leaves its machine a grant", printed);
    };
    world.stop(machine);
    world.start(expected, machine);
    checks::state_is_as_expected(world, expected)?;
    let coordinator = expected.present(|part| part == Part::Coordinator)[0];
    let line = format!("operator revoke {operator} --node {}", machine_name(machine));
    world.run(coordinator, &line).map(drop)
}

fn restore(world: &mut World, expected: &Expected, machine: usize) -> Outcome {
    world.kill_with_engine(machine);
    world.lose_disk(machine);
    world.run(machine, "restore last.backup")?;
    world.store_vision_model(machine);
    world.start(expected, machine);
    checks::state_is_as_expected(world, expected)?;
    replicas::grant_again(world, expected, machine)?;
    // A backup has no models.
    for model in expected.wanted_models() {
        pull(world, expected, machine, model)?;
    }
    Ok(())
}

fn issue_secret(world: &mut World, at: usize, line: &str) -> Outcome {
    let secret = world.run_for(at, line, "key")?;
    world.secrets.push(secret);
    Ok(())
}

fn signal(world: &mut World, expected: &Expected, step: &Step) {
    let machine = step.subject;
    match step.kind {
        Kind::Restart => {
            world.stop(machine);
            world.start(expected, machine);
        }
        Kind::Kill => {
            world.kill(machine);
            world.start(expected, machine);
        }
        Kind::KillAll => {
            let mut machines = expected.present(|_| true);
            for &machine in &machines {
                world.kill(machine);
            }
            let first = step.variant % machines.len();
            machines.rotate_left(first);
            world.start_together(expected, &machines);
        }
        Kind::Freeze => {
            world.note(machine, &format!("SIGSTOP, and SIGCONT after {FREEZE:?}"));
            world.machines[machine].signal("STOP");
            std::thread::sleep(FREEZE);
            world.machines[machine].signal("CONT");
        }
        Kind::SwitchOff => world.stop(machine),
        Kind::FallAsleep => world.freeze(machine),
        Kind::Return if world.frozen.is_some() => world.thaw(),
        Kind::Return => world.start(expected, machine),
        other => panic!("{other:?} sends no signal"),
    }
}

fn cancel(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    // The list comes from one coordinator's state, which may lag behind the leader's.
    wait_for("an operator lists every job", || {
        let listed = world.query(step.at, "batch list --all")?.to_string();
        for &job in expected.jobs.keys() {
            if !listed.contains(world.job_ids[job].as_str()) {
                return Err(format!("{} is not in {listed}", world.job_ids[job]));
            }
        }
        Ok(())
    })?;
    let line = format!("batch cancel {}", world.job_ids[step.subject]);
    let ended = world.try_run(step.at, &line)?;
    if ended.status != Some(0) && !ended.errors.contains("has ended") {
        return fail("an operator cancels any job", ended.errors);
    }
    Ok(())
}
