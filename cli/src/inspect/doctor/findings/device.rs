//! The finding about the GPU's latest failure.

use pomona_common::machine::device_failure::{DeviceFault, is_out_of_memory};
use pomona_node::device_record::DeviceRecord;
use pomona_report::document::grouped;

use super::{Finding, Level, finding, processes};
use crate::inspect::doctor::facts::Facts;

/// The record is of the running node: a restart forgets it.
pub(super) fn failure(facts: &Facts) -> Option<Finding> {
    let record = facts.device_failure.as_ref().filter(|_| facts.setup.node.is_running)?;
    let level = if processes::crashing_engine(facts).is_some() { Level::Bad } else { Level::Warning };
    let repeats = match record.engines {
        ..=1 => String::new(),
        engines => format!(", in {engines} engines in a row"),
    };
    let found = format!("{}{repeats}: {}", record.summary(), record.message);
    Some(finding(level, "GPU", found, advice(record, &facts.setup.restart_commands())))
}

fn advice(record: &DeviceRecord, restart: &str) -> String {
    let remedy = match record.fault {
        DeviceFault::Watchdog => {
            "if requests fail, shorten their prompts, or let this Mac's display sleep".to_owned()
        }
        DeviceFault::LostCompiler if record.engines > 1 => format!("restart Pomona: {restart}"),
        DeviceFault::LostCompiler => "nothing: a new engine has taken over".to_owned(),
        DeviceFault::Other if is_out_of_memory(&record.message) => {
            "the engine takes less for half an hour; if it happens again, close other programs, or use a smaller model".to_owned()
        }
        DeviceFault::Other => "if it happens again, run `pomona selftest`".to_owned(),
    };
    match record.limits.first_keys() {
        Some(keys) => format!(
            "{remedy}. From about {} tokens on, prompts run in smaller pieces, which is slower, until Pomona starts again",
            grouped(keys)
        ),
        None => remedy,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(fault: DeviceFault, engines: u32, limits: &str) -> Facts {
        let (message, limits) = ("Metal's words".to_owned(), limits.parse().unwrap());
        let record = DeviceRecord { fault, message, at_s: 0, engines, limits };
        let mut facts = Facts { device_failure: Some(record), ..Facts::default() };
        facts.setup.node.is_running = true;
        facts
    }

    #[test]
    fn a_restart_is_advised_only_if_a_new_engine_has_no_compiler_either() {
        for (engines, is_advised) in [(1, false), (2, true)] {
            let facts = after(DeviceFault::LostCompiler, engines, "");
            let found = failure(&facts).unwrap();
            assert!(found.found.ends_with("Metal's words"));
            assert_eq!(found.advice.unwrap().contains(&facts.setup.restart_commands()), is_advised);
        }
    }

    #[test]
    fn limits_are_a_warning_while_the_node_runs() {
        let mut facts = after(DeviceFault::Watchdog, 3, "8:60000,32:49000");
        let found = failure(&facts).unwrap();
        assert_eq!(found.level, Level::Warning);
        assert!(found.advice.unwrap().contains("From about 49,000 tokens on"));

        facts.setup.node.is_running = false;
        assert_eq!(failure(&facts), None);
    }
}
