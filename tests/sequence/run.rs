//! Runs one seed, and reports its failure.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};

use pomona_tests::programs;

use crate::chats::RunningAnswer;
use crate::engine::Engine;
use crate::expected::Expected;
use crate::failure::{Failure, Outcome, fail};
use crate::step::{Kind, machine_name};
use crate::vision::Vision;
use crate::world::World;
use crate::{checks, jobs, perform, plan, replicas};

const LOG_TAIL_LINES: usize = 25;

pub(crate) struct FailedSeed {
    /// The kind of the failed step, and its check.
    pub(crate) group: String,
    pub(crate) report: String,
}

pub(crate) fn run(seed: u64) -> Result<(), FailedSeed> {
    let mut world = World::new(seed);
    let mut stage = "the start".to_owned();
    // The shared helpers panic, and the other seeds go on.
    let ran = catch_unwind(AssertUnwindSafe(|| follow_plan(&mut world, seed, &mut stage)));
    let outcome = ran.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().cloned();
        fail("the test does not panic", message.unwrap_or_default())
    });
    outcome.map_err(|failure| FailedSeed {
        group: format!("{stage}: {}", failure.check),
        report: report(&mut world, seed, &stage, &failure),
    })
}

fn follow_plan(world: &mut World, seed: u64, stage: &mut String) -> Outcome {
    let mut expected = Expected::founded();
    if world.engine == Engine::Real {
        world.vision = Some(Vision::record()?);
    }
    perform::found(world, &expected)?;
    checks::all(world, &expected)?;
    for step in plan::plan(seed) {
        *stage = format!("{:?}", step.kind);
        world.step_count += 1;
        world.transcript.push(format!("# {stage}"));
        let answer = match step.kind {
            Kind::Submit | Kind::SubmitWithKey => None,
            _ => RunningAnswer::start(world, &expected, &step)?,
        };
        expected.apply(&step);
        perform::perform(world, &expected, &step)?;
        checks::all(world, &expected)?;
        if let Some(answer) = answer {
            answer.finish(world.engine)?;
        }
    }
    *stage = "the end".to_owned();
    jobs::end_whole(world, &expected)?;
    checks::all(world, &expected)?;
    replicas::are_equal(world, &expected)?;
    world.vision.as_ref().map_or(Ok(()), Vision::has_met_caches)
}

/// Also saves the whole logs beside the programs.
fn report(world: &mut World, seed: u64, stage: &str, failure: &Failure) -> String {
    let folder = programs().join(format!("sequence-logs/{seed}"));
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    let mut lines = vec![format!("── seed {seed}")];
    lines.extend(world.transcript.iter().cloned());
    lines.push(format!("FAILED at {stage}: {}\n{}", failure.check, failure.detail));
    fs::write(folder.join("steps.txt"), lines.join("\n")).unwrap();
    for (number, machine) in world.machines.iter_mut().enumerate() {
        let log = machine.log();
        let file = folder.join(format!("{}.log", machine_name(number)));
        fs::write(&file, &log).unwrap();
        lines.push(format!("── the end of {}", file.display()));
        let skipped = log.lines().count().saturating_sub(LOG_TAIL_LINES);
        lines.extend(log.lines().skip(skipped).map(str::to_owned));
        lines.extend(machine.exit_status().map(|status| format!("its process has ended: {status}")));
    }
    lines.push(format!("── to repeat it: cargo xtask test sequence --first-seed {seed} --seeds 1"));
    lines.join("\n")
}
