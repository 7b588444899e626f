//! A coordinator that misses its removal and a revocation. Its machine exists only during this step.

use pomona_tests::Machine;
use pomona_tests::batches::Client;
use serde_json::Value;

use crate::expected::Expected;
use crate::failure::{Outcome, wait_for};
use crate::step::Step;
use crate::world::World;

const REVOKED: &str = "a revoked key is refused by every endpoint that has reached a coordinator since";

pub(crate) fn returns(world: &mut World, expected: &Expected, step: &Step) -> Outcome {
    let coordinator = step.subject;
    let token = world.run_for(coordinator, "coordinator add --name former", "token")?;
    let mut former = Machine::empty();
    let joined = former.json(&["join", &token, "--coordinator", &world.machines[coordinator].quic()]);
    former.start_coordinator();

    let key = world.run_for(coordinator, "key create leaver", "key")?;
    let await_status = |check: &'static str, port: u16, wanted: u16| {
        wait_for(check, || match (Client { port, key: &key }).call("GET", "/v1/models", &Value::Null) {
            (status, _) if status == wanted => Ok(()),
            (status, body) => Err(format!("port {port} answers {status}, not {wanted}: {body}")),
        })
    };
    await_status("a new coordinator learns the keys", former.coordinator, 200)?;
    former.stop();

    if expected.coordinator_count() == 1 && step.variant.is_multiple_of(2) {
        world.stop(coordinator);
        world.run(coordinator, "coordinator recover --yes")?;
        world.start(expected, coordinator);
        wait_for("the recovered coordinator starts", || world.query(coordinator, "status"))?;
    } else {
        world.run(coordinator, &format!("coordinator remove {}", joined["number"]))?;
    }
    world.run(coordinator, "key revoke leaver")?;

    world.note(coordinator, "the former coordinator starts again");
    former.start_coordinator();
    await_status(REVOKED, former.coordinator, 503)?;
    for endpoint in world.endpoints(expected, &expected.team()) {
        await_status(REVOKED, endpoint.port, 401)?;
    }
    Ok(())
}
