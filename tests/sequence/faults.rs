//! Faults of machines. Each is injected, named by `doctor`, and remedied; the usual checks follow.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::expected::Expected;
use crate::failure::{Outcome, fail};
use crate::step::{Kind, Step};
use crate::world::{DISK_BYTES, World};
use crate::{chats, doctor};

const HOUR_S: i64 = 3600;
/// The last one passes the ends of jobs, files and leases.
const JUMPS_S: [i64; 4] = [3 * HOUR_S, -3 * HOUR_S, -HOUR_S, 40 * 24 * HOUR_S];
/// A change of the replicated state that no check minds, whether it is applied or not.
const CHANGE: &str = "token create";
/// A coordinator's files have spare room for some commits.
const CHANGES_ON_FULL_DISK: usize = 5;
/// Longer than the silence after which a session ends.
const STALL: Duration = Duration::from_secs(3);
/// Every wait for a stalled machine lasts longer. A later refusal shows only that this machine is busy.
const SHORTEST_WAIT: Duration = Duration::from_secs(5);
const SIGNALS: [&str; 4] = ["INT", "TERM", "HUP", "KILL"];

pub(crate) fn inject(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    match step.kind {
        Kind::LoseQuorum => lose_quorum(world, expected, step),
        Kind::JumpClock => jump_clock(world, step),
        Kind::CutPower => {
            cut_power(world, expected, step);
            Ok(())
        }
        Kind::FillDisk => fill_disk(world, expected, step),
        Kind::Stall => stall(world, expected, step),
        Kind::SignalCommand => signal_backup(world, step),
        other => panic!("{other:?} is no fault"),
    }
}

fn lose_quorum(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let down = expected.majority_with(step.subject);
    for &machine in &down {
        world.kill(machine);
    }
    let rest = expected.without(&down);
    let running = rest.present(|_| true);
    if let Some(&survivor) = running.iter().find(|&&machine| rest.is_coordinator(machine)) {
        doctor::names(world, survivor, &["no quorum", "no leader"])?;
        let ended = world.try_run(survivor, CHANGE)?;
        if ended.status != Some(1) {
            return fail("a minority changes nothing", ended.out);
        }
        chats::models_answer(world, &rest)?;
    } else {
        doctor::names(world, step.choose(&running).unwrap(), &["is unreachable"])?;
    }
    world.start_together(expected, &down);
    Ok(())
}

fn jump_clock(world: &mut World, step: &Step) -> Outcome {
    let (machine, by_s) = (step.subject, step.choose(&JUMPS_S).unwrap());
    world.note(machine, &format!("its clock jumps by {by_s} s"));
    world.machines[machine].set_clocks(0, by_s);
    doctor::names(world, machine, &["clock"])?;
    world.note(machine, "its clock is corrected");
    world.machines[machine].set_clocks(0, 0);
    Ok(())
}

fn cut_power(world: &mut World, expected: &Expected, step: &Step) {
    let mut machines = expected.present(|_| true);
    // No machine or engine may react to the end of another.
    for &machine in &machines {
        world.machines[machine].signal("STOP");
    }
    for &machine in &machines {
        world.kill_with_engine(machine);
        world.lose_unsynced_files(machine);
    }
    let first = step.variant % machines.len();
    machines.rotate_left(first);
    world.start_together(expected, &machines);
}

fn fill_disk(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let machine = step.subject;
    let Some(mounted) = &world.mounted else {
        world.note(machine, "skipped: a full disk needs root on Linux");
        return Ok(());
    };
    mounted.shrink();
    let filler = mounted.fill();
    world.note(machine, "its disk is full");
    doctor::names(world, machine, &[doctor::DISK])?;
    for _ in 0..CHANGES_ON_FULL_DISK {
        if world.try_run(step.at, CHANGE)?.status != Some(0) {
            break;
        }
    }
    chats::models_answer(world, expected)?;
    if let Some(vision) = &world.vision {
        vision.answers_as_uncached(world, expected)?;
    }
    world.note(machine, "its disk has room again");
    fs::remove_file(filler).unwrap();
    assert!(world.mounted.as_ref().unwrap().resize(DISK_BYTES));
    Ok(())
}

fn stall(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let mut others = expected.team();
    others.retain(|&machine| machine != step.subject);
    let endpoint = step.choose(&world.endpoints(expected, &others));
    let Some((endpoint, model)) = endpoint.zip(step.choose(&expected.wanted_models())) else {
        return Ok(());
    };

    world.freeze(step.subject);
    let (answer, took) = std::thread::scope(|scope| {
        let began = Instant::now();
        let asking = scope.spawn(move || (chats::answering_version(endpoint, model), began.elapsed()));
        std::thread::sleep(STALL);
        world.thaw();
        asking.join().unwrap()
    });

    match answer {
        Err(refusal) if took < SHORTEST_WAIT => fail("a request waits through a stall", refusal),
        _ => Ok(()),
    }
}

fn signal_backup(world: &mut World, step: &Step) -> Outcome {
    let (file, signal) = (world.path("signalled.backup"), step.choose(&SIGNALS).unwrap());
    let mut command = world.machines[step.at].command(&["backup", file.to_str().unwrap()]);
    let mut backup = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();

    let delay = Duration::from_millis(step.variant as u64 % 499);
    world.note(step.at, &format!("`pomona backup` gets SIG{signal} after {delay:?}"));
    std::thread::sleep(delay);
    pomona_tests::send(signal, backup.id());
    backup.wait().unwrap();

    if !file.exists() {
        world.run(step.at, "backup signalled.backup")?;
    }
    let (is_whole, _, errors) = pomona_tests::Machine::empty().pomona(&["restore", file.to_str().unwrap()]);
    if is_whole { Ok(()) } else { fail("a backup is whole or absent", errors) }
}
