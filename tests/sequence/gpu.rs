//! A GPU that runs out of memory at one long prompt.

use pomona_tests::batches::CHAT;
use serde_json::Value;

use crate::expected::Expected;
use crate::failure::{Outcome, fail, wait_for};
use crate::step::Step;
use crate::world::{NO_KEY, World};
use crate::{chats, doctor};

const FAULT_TOKENS: u32 = 512;
const PROMPT_TOKENS: usize = 600;

pub(crate) fn fails_once(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let machine = step.subject;
    let mut models = expected.wanted_models();
    models.retain(|&model| expected.must_answer(model));
    let Some(model) = step.choose(&models) else {
        return Ok(());
    };
    world.stop(machine);
    world.start_with_failing_gpu(expected, machine);
    chats::models_answer(world, expected)?;

    let endpoint = world.endpoints(expected, &[machine])[0];
    let ask =
        || endpoint.client(NO_KEY).call("POST", CHAT, &chats::body(model, &"x".repeat(PROMPT_TOKENS), 1));
    let contexts = || {
        let (_, listed) = endpoint.client(NO_KEY).call("GET", "/v1/models", &Value::Null);
        listed["data"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|model| model["context_window"].clone())
            .collect::<Vec<_>>()
    };
    let (before, logged) = (contexts(), world.machines[machine].log().len());

    world.note(machine, &format!("its GPU has no memory for {FAULT_TOKENS} tokens, during one request"));
    world.machines[machine].fail_gpu(Some(FAULT_TOKENS));
    let during = ask();
    world.machines[machine].fail_gpu(None);

    for (status, answer) in [during, ask()] {
        if status != 200 && status != 503 {
            return fail("a passing fault makes no agent compact", format!("{status}: {answer}"));
        }
    }
    // The request may have gone to another machine at once.
    if world.machines[machine].log()[logged..].contains("engine ended") {
        doctor::names(world, machine, &["GPU"])?;
    }
    chats::models_answer(world, expected)?;
    wait_for("a limit changes no listed context", || match contexts() {
        after if after == before => Ok(()),
        after => Err(format!("{after:?}, not {before:?}")),
    })?;

    // A restart lifts the limits, which later steps do not expect.
    world.stop(machine);
    world.start(expected, machine);
    Ok(())
}
