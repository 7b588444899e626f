//! The nodes of the cluster, once or every second.

mod brief;

use std::io::{IsTerminal, Write};
use std::time::Duration;

use pomona_admin::attention::cluster::mixed_versions;
use pomona_admin::attention::machines::of_gpu;
use pomona_admin::history::{HISTORY, History, HistoryPoint};
use pomona_admin::node_state::{DECLINES, NodeState};
use pomona_admin::status::{NodeStatus, STATUS, Status};
use pomona_cluster_config::Config;
use pomona_common::Bytes;
use pomona_common::machine::conditions::{Conditions, Supply};
use pomona_common::machine::report::MachineReport;
use pomona_common::unit::Reading;

use crate::client::admin;
use crate::inspect::status::by_urgency;
use crate::terminal::format::{gib, or_dash, until};
use crate::terminal::screen::{Column, Screen, column_widths};
use crate::terminal::tables;

/// Refresh interval of `--watch`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Seconds of power that `--watch` draws, and how many of them share a character.
const DRAWN_S: u64 = 60;
const CELL_S: u64 = 5;

/// Lists the nodes once.
pub(crate) fn list_once(config: &Config, all: bool, json: bool) -> anyhow::Result<()> {
    let status = admin::reply(config, &STATUS, [], &())?;
    if json {
        tables::print_json(&status.json.get("nodes"));
    } else {
        tables::say(&listed(&status.value, None, Screen::unless(all)));
    }
    Ok(())
}

/// Lists them every second until Ctrl-C: in place on a terminal, one JSON array a line for scripts.
pub(crate) fn watch(config: &Config, all: bool, json: bool) -> anyhow::Result<()> {
    let in_place = !json && std::io::stdout().is_terminal();
    let mut out = std::io::stdout().lock();
    loop {
        let status = admin::reply(config, &STATUS, [], &())?;
        let text = if json {
            serde_json::to_string(&status.json.get("nodes"))?
        } else if status.value.restricted {
            // The history covers all nodes, so a rented machine may not read it.
            listed(&status.value, None, Screen::unless(all))
        } else {
            let power = admin::call(config, &HISTORY, [&"power", &DRAWN_S], &())?;
            listed(&status.value, Some(&power), Screen::unless(all))
        };
        // Home, then clear what is left of the last picture: no flicker.
        let home = if in_place { "\x1b[H\x1b[J" } else { "" };
        writeln!(out, "{home}{text}")?;
        out.flush()?;
        std::thread::sleep(REFRESH_INTERVAL);
    }
}

/// The short view leaves out those of no importance.
const COLUMNS: [Column; 16] = [
    ("ID", 0),
    ("NAME", 5),
    ("ROLE", 2),
    ("STATE", 5),
    ("AGE", 0),
    ("ENGINE", 0),
    ("RUN/WAIT", 3),
    ("POWER", 3),
    ("SUPPLY", 0),
    ("MEM FREE", 1),
    ("DISK FREE", 1),
    ("SWAP", 0),
    ("ENGINE RSS", 0),
    ("KILLS", 0),
    ("VERSION", 4),
    ("LEASE ENDS", 4),
];

/// Positions among the columns.
const ID: usize = 0;
const NAME: usize = 1;

fn listed(status: &Status, power: Option<&History>, screen: Option<Screen>) -> String {
    let mut columns = COLUMNS.to_vec();
    columns.extend(power.map(|_| ("POWER, LAST MINUTE", 5)));
    let cells = |node: &NodeStatus| {
        let history = power.map(|power| sparkline(power.nodes.get(&node.id).map_or(&[], Vec::as_slice)));
        row(node).into_iter().chain(history).collect()
    };
    let nodes = if screen.is_some() { by_urgency(status) } else { Vec::from_iter(&status.nodes) };
    let rows: Vec<Vec<String>> = nodes.iter().copied().map(cells).collect();
    let mut notes: Vec<_> = nodes.iter().copied().filter_map(explanation).collect();
    notes.extend(nodes.iter().copied().flat_map(of_gpu).map(|item| item.problem));
    notes.extend(mixed_versions(status).map(|item| item.problem));
    let lines = match screen {
        Some(screen) => brief::lines(screen, &nodes, (&columns, &rows), &notes),
        None => {
            let width = tables::terminal_width().map_or(usize::MAX, usize::from);
            [vec![split_table(&columns, &rows, width)], notes].concat()
        }
    };
    lines.join("\n")
}

/// Says why a node does not serve as usual, if it does not.
fn explanation(node: &NodeStatus) -> Option<String> {
    let line = match node.state() {
        NodeState::Stalled => node.stalled_line()?,
        state if state.is_routine() && !node.stopped && !node.declines => return None,
        _ => format!("{}: {}", node.name, node.state_reason()),
    };
    Some(if node.declines && !line.ends_with(DECLINES) { format!("{line}; {DECLINES}") } else { line })
}

/// Continues a table that is too wide below itself, again with the nodes' names.
fn split_table(columns: &[Column], rows: &[Vec<String>], width: usize) -> String {
    let widths = column_widths(columns, rows);
    let (mut parts, mut part) = (Vec::new(), vec![ID, NAME]);
    for next in NAME + 1..columns.len() {
        if part.iter().map(|nth| widths[*nth]).sum::<usize>() + widths[next] > width {
            parts.push(std::mem::replace(&mut part, vec![NAME]));
        }
        part.push(next);
    }
    parts.push(part);
    let laid_out = |part: &Vec<usize>| {
        let header: Vec<_> = part.iter().map(|nth| columns[*nth].0).collect();
        let cells = |row: &Vec<String>| part.iter().map(|nth| row[*nth].clone()).collect();
        tables::laid_out(&header, rows.iter().map(cells).collect())
    };
    parts.iter().map(laid_out).collect::<Vec<_>>().join("\n\n")
}

fn row(node: &NodeStatus) -> [String; COLUMNS.len()] {
    let unreported = MachineReport::default();
    let machine = node.report.as_ref().map_or(&unreported, |report| &report.machine);
    let classes = || node.engine().into_iter().flat_map(|engine| engine.classes.values());
    let running: u64 = classes().map(|class| u64::from(class.running)).sum();
    let waiting: u64 = classes().map(|class| u64::from(class.waiting)).sum();
    let size = |bytes: Bytes| gib(bytes.get() as f64);
    [
        node.id.to_string().chars().take(8).collect(),
        node.name.clone(),
        node.role.to_string(),
        node.state_name(),
        age(node.report_age_ms),
        or_dash(node.engine().map(|engine| &engine.build.backend)),
        format!("{running}/{waiting}"),
        reading(machine.power, |watts| format!("{:.0} W", watts.get())),
        supply(&machine.conditions),
        reading(machine.memory_available, size),
        or_dash(node.disk_free_bytes.map(|bytes| gib(bytes as f64))),
        reading(machine.swap_used, size),
        reading(machine.engine.rss, size),
        or_dash(node.report.as_ref().map(|report| report.engine_kills)),
        or_dash(node.version.as_ref()),
        or_dash(node.lease.map(|lease| until(lease.ends_s))),
    ]
}

/// Age of the last report.
fn age(report_age_ms: Option<u64>) -> String {
    match report_age_ms {
        None => "-".into(),
        Some(ms) if ms <= 1500 => "now".into(),
        Some(ms) => format!("{} s", ms / 1000),
    }
}

fn supply(conditions: &Conditions) -> String {
    match (conditions.supply.value(), conditions.battery.value()) {
        (Some(Supply::Battery), Some(_)) => {
            reading(conditions.battery, |percent| format!("battery {:.0} %", percent.get()))
        }
        (supply, _) => or_dash(supply),
    }
}

/// Formats a reading, and marks scripted and missing ones.
fn reading<T>(value: Reading<T>, show: impl Fn(T) -> String) -> String {
    match value {
        Reading::Measured(value) => show(value),
        Reading::Scripted(value) => format!("{} (scripted)", show(value)),
        Reading::Unavailable => "-".into(),
    }
}

/// Points of a history, the newest at the right; a gap where nothing was reported.
fn sparkline(points: &[HistoryPoint]) -> String {
    const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let cells = (DRAWN_S / CELL_S) as usize;
    let mut highest = vec![f64::NAN; cells];
    for point in points {
        let back = (point.age_s / CELL_S) as usize;
        if let Some(cell) = cells.checked_sub(back + 1) {
            highest[cell] = highest[cell].max(point.max.into());
        }
    }
    let known = || highest.iter().copied().filter(|value| value.is_finite());
    let Some((low, high)) = known().reduce(f64::min).zip(known().reduce(f64::max)) else {
        return "-".into();
    };
    let level = |value: f64| {
        let share = if high > low { (value - low) / (high - low) } else { 0.5 };
        LEVELS[((share * 7.0).round() as usize).min(7)]
    };
    highest.iter().map(|value| if value.is_finite() { level(*value) } else { ' ' }).collect()
}

#[cfg(test)]
mod tests {
    use pomona_common::Percent;

    use super::*;
    use crate::inspect::status::fixtures::{fleet, node};
    use crate::terminal::screen::assert_fits;

    #[test]
    fn any_cluster_fits_one_screen_and_a_lost_node_comes_first() {
        for (count, name_chars, width, left_out) in
            [(3, 8, 100, false), (12, 64, 100, false), (30, 12, 100, true), (30, 64, 80, true)]
        {
            let screen = Screen { width };
            let text = listed(&fleet(count, name_chars), None, Some(screen));
            let lines: Vec<_> = text.lines().map(str::to_owned).collect();
            assert_fits(screen, &lines);
            assert!(lines[1].contains(&format!("m{} ", count - 1)) && lines[1].contains(" lost"), "{text}");
            assert_eq!(text.contains(" more: "), left_out, "{text}");
            assert!(!lines[0].contains(" ID ") && !lines[0].contains("LEASE"), "{text}");
        }
    }

    #[test]
    fn nodes_that_look_alike_are_shown_with_their_ids() {
        let long = |nth| format!("{0}{nth}{0}", "m".repeat(30));
        for names in [["mini".to_owned(), "mini".to_owned()], [long(1), long(2)]] {
            let status = Status { nodes: names.map(|name| node(&name, &[])).into(), ..Status::default() };
            assert!(listed(&status, None, Some(Screen { width: 80 })).contains(" ID "));
        }
    }

    #[test]
    fn the_whole_table_keeps_every_column_on_a_narrow_terminal() {
        let text = split_table(&COLUMNS, &[row(&node("studio", &[])).into()], 60);
        assert!(text.lines().all(|line| line.len() <= 60), "{text}");
        assert!(COLUMNS.iter().all(|(heading, _)| text.contains(heading)), "{text}");
    }

    #[test]
    fn sparkline_is_right_aligned_and_shows_gaps() {
        let point = |(age_s, watts): (u64, f32)| HistoryPoint::from((age_s, 1, watts, watts));
        assert_eq!(sparkline(&[(58, 1.0), (3, 9.0), (0, 5.0)].map(point)), "▁          █");
        assert_eq!(sparkline(&[]), "-");
        assert_eq!(sparkline(&[point((0, 4.0))]).trim_start(), "▅");
    }

    #[test]
    fn only_non_serving_nodes_get_an_explanation() {
        assert_eq!(explanation(&node("studio", &["coder"])), None);
        let line = explanation(&node("mini-9", &[])).unwrap();
        assert!(line.starts_with("mini-9: no model is placed on it"), "{line}");
    }

    #[test]
    fn unknown_disk_space_is_not_shown_as_zero() {
        let column = COLUMNS.iter().position(|(name, _)| *name == "DISK FREE").unwrap();
        let mut node = node("studio", &[]);
        assert_eq!(row(&node)[column], "-");
        node.disk_free_bytes = Some(3 << 30);
        assert_eq!(row(&node)[column], "3.00 GiB");
    }

    #[test]
    fn a_battery_is_shown_with_or_without_its_charge() {
        let mut conditions = Conditions::default();
        assert_eq!(supply(&conditions), "-");
        conditions.supply = Reading::Measured(Supply::Battery);
        assert_eq!(supply(&conditions), "battery");
        conditions.battery = Reading::Measured(Percent(15.0));
        assert_eq!(supply(&conditions), "battery 15 %");
    }
}
