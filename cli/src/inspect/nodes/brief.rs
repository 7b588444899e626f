//! The nodes in one screen: the important columns, and the most urgent nodes first.

use pomona_admin::status::NodeStatus;

use super::{ID, NAME};
use crate::terminal::screen::{Column, ROWS, Screen, look_alike, more_line, most_that_fit};

const NOTE_ROWS: usize = 5;

/// `rows` belong to `nodes`, in the same order.
pub(super) fn lines(
    screen: Screen,
    nodes: &[&NodeStatus],
    (columns, rows): (&[Column], &[Vec<String>]),
    notes: &[String],
) -> Vec<String> {
    let is_shown = |nth: &usize| columns[*nth].1 > 0 && rows.iter().any(|row| row[*nth] != "-");
    let mut picked = vec![(NAME, columns[NAME])];
    if look_alike(nodes.iter().map(|node| node.name.as_str())) {
        picked.push((ID, (columns[ID].0, u8::MAX)));
    }
    picked.extend((NAME + 1..columns.len()).filter(is_shown).map(|nth| (nth, columns[nth])));
    let mut end = screen.list("", notes, NOTE_ROWS);
    end.push(more_line("nodes"));
    let table = most_that_fit(rows.len(), ROWS - end.len(), |shown| {
        let cells = |row: &Vec<String>| picked.iter().map(|(nth, _)| row[*nth].clone()).collect();
        let columns = picked.iter().map(|(_, column)| *column).collect();
        let mut lines = screen.table(columns, rows[..shown].iter().map(cells).collect());
        if shown < rows.len() {
            lines.extend(screen.wrap(" ", 1, &left_out(&nodes[shown..])));
        }
        lines
    });
    [table, end].concat()
}

fn left_out(nodes: &[&NodeStatus]) -> String {
    let groups = nodes.chunk_by(|one, next| one.state_name() == next.state_name());
    let counts: Vec<_> = groups.map(|group| format!("{} {}", group.len(), group[0].state_name())).collect();
    format!("and {} more: {}", nodes.len(), counts.join(", "))
}
