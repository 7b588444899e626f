//! Markdown as issue trackers read it. Charts are tables with bars of text.

use super::{Document, heading, printable};

const BAR_CHARS: f64 = 30.0;

impl Document {
    pub fn markdown(&self) -> String {
        let mut out = format!("# {}\n\n{}\n", escape(&self.title), escape(&self.summary));
        for chart in &self.charts {
            out += &format!("\n| {} | | |\n|---|--:|---|\n", escape(&chart.title));
            for (bar, length) in chart.scaled() {
                let blocks = "█".repeat((length * BAR_CHARS).ceil() as usize);
                out += &line([escape(&bar.label), bar.value.to_string(), blocks]);
            }
        }
        for table in self.filled_tables() {
            out += &format!("\n## {}\n\n", heading(table.name));
            out += &line(table.columns().map(heading));
            out += &line(
                table.columns().map(|column| if table.is_numeric(column) { "--:" } else { "---" }.to_owned()),
            );
            for row in &table.rows {
                out += &line(row.iter().map(|(_, cell)| escape(cell.as_str())));
            }
        }
        out += "\n";
        out.extend(self.notes.iter().map(|note| format!("- {}\n", escape(note))));
        out
    }
}

fn line(cells: impl IntoIterator<Item = String>) -> String {
    format!("| {} |\n", Vec::from_iter(cells).join(" | "))
}

fn escape(text: &str) -> String {
    let escaped = |sign| r"\`*_[]<>|&~#$".contains(sign).then_some('\\').into_iter().chain([sign]);
    printable(text).chars().flat_map(escaped).collect()
}
