//! The short form of `why`, in plain words.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pomona_node::offload::UNMARKED_SLOTS;

use crate::terminal::format::counted;
use crate::terminal::screen::{ROWS, Screen, more_line};

const NAMED_MACHINES: usize = 3;

pub(super) fn fitted(screen: Screen, lines: &[String], has_more: bool) -> Vec<String> {
    let mut fitted = screen.list("", lines, ROWS - 1);
    fitted.extend(has_more.then(|| more_line("why")));
    fitted
}

pub(super) fn agents_line(is_limited: bool) -> String {
    if is_limited {
        format!("Agents keep at most {UNMARKED_SLOTS} slots here while the rack has room. Editors stay here.")
    } else {
        "Agents' requests stay here: `node.offload` is off.".to_owned()
    }
}

/// The counts of the busiest machines, and the sum of the others.
pub(super) fn counts(by_machine: &BTreeMap<String, usize>) -> Vec<String> {
    let mut busiest = Vec::from_iter(by_machine);
    busiest.sort_by_key(|(_, count)| Reverse(**count));
    let others = busiest.split_off(busiest.len().min(NAMED_MACHINES));
    let mut counts: Vec<_> = busiest.iter().map(|(name, count)| format!("{count} on {name}")).collect();
    if !others.is_empty() {
        let sum: usize = others.iter().map(|(_, count)| **count).sum();
        counts.push(format!("{sum} on {}", counted(others.len(), "other machine")));
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_busiest_of_many_machines_are_named() {
        let by_machine: BTreeMap<_, _> = (1..=30).map(|count| (format!("mini-{count}"), count)).collect();
        let expected = ["30 on mini-30", "29 on mini-29", "28 on mini-28", "378 on 27 other machines"];
        assert_eq!(counts(&by_machine), expected);
    }
}
