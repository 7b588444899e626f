//! One page that loads nothing and runs no script.

use super::{Chart, Document, Table, grouped, heading};

impl Document {
    pub fn html(&self) -> String {
        let (title, summary) = (escape(&self.title), escape(&self.summary));
        let style = include_str!("style.css");
        let charts: String = self.charts.iter().map(chart).collect();
        let tables: String = self.filled_tables().map(table).collect();
        let notes: String = self.notes.iter().map(|note| format!("<li>{}</li>\n", escape(note))).collect();
        format!(
            r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="content-security-policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>{title}</title>
<style>{style}</style>
<main>
<h1>{title}</h1>
<p class="summary">{summary}</p>
<div class="charts">{charts}</div>
{tables}<ul>{notes}</ul>
</main>
</html>
"#
        )
    }
}

fn chart(chart: &Chart) -> String {
    let bars = chart.scaled().map(|(bar, length)| {
        let class = if bar.is_alarming { "alarming" } else { "bar" };
        let (label, value, percent) = (escape(&bar.label), grouped(bar.value), 100.0 * length);
        format!(r#"<span>{label}</span><svg aria-hidden="true"><rect class="{class}" width="{percent:.1}%" height="100%"/></svg><span class="number">{value}</span>"#)
    });
    format!(
        "<figure><figcaption>{}</figcaption>{}</figure>\n",
        escape(&chart.title),
        bars.collect::<String>()
    )
}

fn table(table: &Table) -> String {
    let numeric: Vec<_> = table.columns().filter(|column| table.is_numeric(column)).collect();
    let cell = |tag, column, text: &str| {
        let class = if numeric.contains(&column) { r#" class="number""# } else { "" };
        format!("<{tag}{class}>{}</{tag}>", escape(text))
    };
    let mut out =
        format!("<h2>{}</h2>\n<div class=\"table\" tabindex=\"0\"><table>\n<tr>", heading(table.name));
    out.extend(table.columns().map(|column| cell("th", column, &heading(column))));
    for row in &table.rows {
        out += "</tr>\n<tr>";
        out.extend(row.iter().map(|(column, value)| cell("td", column, &value.readable())));
    }
    out + "</tr>\n</table></div>\n"
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
