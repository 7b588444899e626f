//! Waits for the idle minute.

use super::{
    DEFERRED, LONG, MADE, RECURRENT, WINDOWED, ask, ask_cached, kill_maker, start_rack, turn, wait_for_copies,
};
use crate::coordinators::open_founder;

fn is_copied_when_idle(family: &str) {
    let coordinator = open_founder();
    let mut nodes = start_rack(&coordinator, family, &["one", "two", "three"]);
    let first = ask(coordinator.coordinator, &turn("Rule", LONG, 0));
    wait_for_copies(&coordinator, &[DEFERRED], 1);
    wait_for_copies(&coordinator, &[MADE], 1);
    kill_maker(&first, &coordinator, &mut nodes);
    ask_cached(&coordinator, &turn("Rule", LONG, 1));
}

#[test]
#[ignore = "waits for an idle minute"]
fn real_engine_copies_states_and_windows_of_an_idle_conversation() {
    std::thread::scope(|scope| {
        for family in [RECURRENT, WINDOWED] {
            scope.spawn(move || is_copied_when_idle(family));
        }
    });
}
