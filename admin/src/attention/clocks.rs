//! Clocks that jumped, or differ from the coordinator's.

use super::Item;
use super::Severity::Warn;
use crate::status::{Status, WrongClock};

/// The remedy of every wrong clock.
pub const SET_CLOCK: &str = "compare `date` on the machines, and turn on automatic time on the wrong one (System Settings > General > Date & Time)";

pub fn wrong(status: &Status) -> impl Iterator<Item = Item> {
    status.wrong_clocks.iter().map(|clock| match clock {
        WrongClock::Jumped { name, by_s, left_s } => {
            let direction = if *by_s < 0 { "back" } else { "ahead" };
            let problem = format!("the clock of {name} jumped {} {direction}", span(*by_s));
            let minutes = left_s.div_ceil(60);
            let remedy = format!("{SET_CLOCK}; deletions by age go by the new time in {minutes} min");
            Item::new(Warn, problem, remedy)
        }
        WrongClock::Differs { node, name, by_s } => {
            let direction = if *by_s < 0 { "behind" } else { "ahead of" };
            let problem = format!("the clock of {name} is {} {direction} the coordinator's", span(*by_s));
            Item::new(Warn, problem, SET_CLOCK).on(*node)
        }
    })
}

fn span(seconds: i64) -> String {
    match (seconds.unsigned_abs() + 30) / 60 {
        minutes @ 0..120 => format!("{minutes} min"),
        minutes @ 120..2880 => format!("{} h", (minutes + 30) / 60),
        minutes => format!("{} days", (minutes + 720) / 1440),
    }
}
