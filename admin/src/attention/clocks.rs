//! Clocks that jumped, or differ from the coordinator's.

use super::Item;
use super::Severity::Warn;
use crate::coordinators::CoordinatorStatus;
use crate::status::{Status, WrongClock};

/// The remedy of every wrong clock.
pub const SET_CLOCK: &str = "compare `date` on the machines, and turn on automatic time on the wrong one (System Settings > General > Date & Time)";

pub fn wrong(status: &Status) -> impl Iterator<Item = Item> {
    let measured = status.wrong_clocks.iter().map(|clock| match clock {
        WrongClock::Jumped { name, by_s, left_s } => {
            let direction = if *by_s < 0 { "back" } else { "ahead" };
            let problem = format!("the clock of {name} jumped {} {direction}", span(*by_s));
            let remedy = match left_s.div_ceil(60) {
                0 => SET_CLOCK.to_owned(),
                minutes => format!("{SET_CLOCK}; deletions by age go by the new time in {minutes} min"),
            };
            Item::new(Warn, problem, remedy)
        }
        WrongClock::Differs { node, name, by_s } => {
            let direction = if *by_s < 0 { "behind" } else { "ahead of" };
            let problem = format!("the clock of {name} is {} {direction} the coordinator's", span(*by_s));
            Item::new(Warn, problem, SET_CLOCK).on(*node)
        }
    });
    measured.chain(status.coordinators.iter().filter(|one| one.clock_differs).map(of_coordinator))
}

/// Without a session, neither side learns which clock is wrong, or by how much.
fn of_coordinator(CoordinatorStatus { number, name, .. }: &CoordinatorStatus) -> Item {
    let problem = format!(
        "the clocks of coordinator {number} ({name}) and this coordinator differ by more than 15 minutes"
    );
    Item::new(Warn, problem, SET_CLOCK)
}

fn span(seconds: i64) -> String {
    match (seconds.unsigned_abs() + 30) / 60 {
        minutes @ 0..120 => format!("{minutes} min"),
        minutes @ 120..2880 => format!("{} h", (minutes + 30) / 60),
        minutes => format!("{} days", (minutes + 720) / 1440),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::attention::cluster::missing_coordinators;

    #[test]
    fn only_a_coordinator_that_a_clock_keeps_out_gets_the_clocks_remedy() {
        let missing = |(number, clock_differs)| CoordinatorStatus {
            number,
            name: "mini".into(),
            votes: true,
            clock_differs,
            ..CoordinatorStatus::default()
        };
        let status =
            Status { coordinators: [(2, true), (3, false)].map(missing).into(), ..Status::default() };

        let problems: Vec<_> = wrong(&status).map(|item| item.problem).collect();
        assert_matches!(&problems[..], [only] if only.starts_with("the clocks of coordinator 2 (mini)"));
        let items = missing_coordinators(&status.coordinators);
        assert_eq!([0, 1].map(|nth| items[nth].remedy.starts_with("start it")), [false, true]);
    }
}
