//! Invitations, as `pomona key create` shows them on a terminal.

/// The lines that a colleague pastes.
pub fn block(shown: &str) -> String {
    let lines: Vec<_> = shown.lines().map(str::trim_end).collect();
    let first = lines.iter().position(|line| line.starts_with("sh <<"));
    let last = lines.iter().position(|line| *line == "INVITATION");
    let (first, last) = first.zip(last).unwrap_or_else(|| panic!("no invitation in:\n{shown}"));
    lines[first..=last].join("\n")
}
