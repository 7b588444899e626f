//! A backup that an operator tries on a spare Mac, which later meets the cluster. That Mac exists only during this step.

use pomona_tests::Machine;

use crate::expected::{Expected, Part};
use crate::failure::{Outcome, fail, wait_for};
use crate::step::{Step, machine_name};
use crate::world::World;
use crate::{chats, checks};

pub(crate) fn appears(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let (original, coordinators) = (step.subject, expected.present(|part| part == Part::Coordinator));
    world.run(original, "backup tried.backup")?;
    let mut copy = Machine::empty();
    copy.json(&["restore", world.path("tried.backup").to_str().unwrap()]);

    world.note(original, "a copy is recovered while all coordinators stand still");
    coordinators.iter().for_each(|&machine| world.machines[machine].signal("STOP"));
    let (is_recovered, _, errors) = copy.pomona(&["coordinator", "recover", "--yes"]);
    coordinators.iter().for_each(|&machine| world.machines[machine].signal("CONT"));
    if !is_recovered {
        return fail("a copy that reaches nobody can be recovered", errors);
    }
    checks::state_is_as_expected(world, expected)?;

    world.note(original, "the copy meets the cluster");
    for &machine in &coordinators {
        copy.json(&["node", "connect", &world.machines[machine].quic()]);
    }
    copy.start_coordinator();
    for &other in coordinators.iter().filter(|&&other| other != original) {
        wait_for("a copy's notice is passed over", || {
            if world.machines[other].log().contains("a recovered copy") {
                Ok(())
            } else {
                Err(format!("{} has not logged it", machine_name(other)))
            }
        })?;
    }
    chats::models_answer(world, expected)
}
