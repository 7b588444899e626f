//! Holds the list in `README.md` against the sources of warnings, so that no new one goes without a test or a reason.

use std::fs;
use std::path::Path;

use pomona_tests::root;

/// Each with the files in the folder of its name.
const SOURCES: [&str; 10] = [
    "admin/src/attention.rs",
    "admin/src/node_state.rs",
    "admin/src/readiness.rs",
    "cli/src/client/admin.rs",
    "cli/src/host/machine.rs",
    "cli/src/inspect/doctor/findings.rs",
    "cli/src/inspect/status.rs",
    "cli/src/inspect/urls.rs",
    "cli/src/inspect/voters.rs",
    "coordinator/src/admin/status.rs",
];
/// The ways to make a warning.
const CONSTRUCTORS: [&str; 4] = ["finding(", "warning(", "Item::new(", "\"warning: "];
/// How the last cell of a row begins if it names no test.
const REASONS: [&str; 3] = ["Mac: ", "person: ", "no remedy: "];

struct Row {
    file: String,
    function: String,
    words: String,
    proof: String,
}

fn rows(list: &str) -> Vec<Row> {
    let (mut file, mut rows) = ("", Vec::new());
    for line in list.lines() {
        file = line.strip_prefix("## ").unwrap_or(file);
        if let ["", function, words, proof, ""] = line.split('|').map(str::trim).collect::<Vec<_>>()[..]
            && function.starts_with('`')
        {
            rows.push(Row {
                file: file.to_owned(),
                function: function.trim_matches('`').to_owned(),
                words: words.to_owned(),
                proof: proof.to_owned(),
            });
        }
    }
    rows
}

/// The names and bodies of a file's functions, without comments and tests.
fn functions(source: &str) -> Vec<(String, String)> {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = product.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let function = |text: &str| {
        let (name, body) = text.split_once(['(', '<'])?;
        Some((name.to_owned(), body.to_owned()))
    };
    code.split("fn ").skip(1).filter_map(function).collect()
}

/// What the rows of a file lack, or have too much.
fn gaps(file: &str, source: &str, rows: &[Row]) -> Vec<String> {
    let (functions, mut gaps) = (functions(source), Vec::new());
    let rows: Vec<_> = rows.iter().filter(|row| row.file == file).collect();
    let has = |text: &str, row: &Row| text.replace('`', "").contains(&row.words);
    for (name, body) in &functions {
        let own: Vec<_> = rows.iter().filter(|row| row.function == *name).collect();
        let made: usize = CONSTRUCTORS.iter().map(|call| body.matches(call).count()).sum();
        if made > own.len() {
            gaps.push(format!("{file}: `{name}` makes {made} warnings, and has {} rows", own.len()));
        }
        let texts = body.split('"').skip(1).step_by(2);
        for text in texts.filter(|text| text.contains('`') || text.starts_with("pomona ")) {
            if !own.iter().any(|row| has(text, row)) {
                gaps.push(format!("{file}: `{name}` has no row for \"{text}\""));
            }
        }
    }
    for row in rows {
        if !functions.iter().any(|(name, body)| *name == row.function && has(body, row)) {
            gaps.push(format!("{file}: `{}` no longer has \"{}\"", row.function, row.words));
        }
    }
    gaps
}

/// The Rust files of a folder, but for its unit tests.
fn files_in(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(root().join(folder)).into_iter().flatten();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let sources = names.filter(|name| Path::new(name).extension().is_some_and(|end| end == "rs"));
    sources.filter(|name| name != "tests.rs").map(|name| format!("{folder}/{name}")).collect::<Vec<_>>()
}

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

#[test]
fn every_warning_has_a_test_or_a_reason() {
    let rows = rows(&read("tests/e2e/remedies/README.md"));
    let below = SOURCES.iter().flat_map(|file| files_in(file.trim_end_matches(".rs")));
    let files: Vec<_> = below.chain(SOURCES.map(str::to_owned)).collect();
    let mut all: Vec<_> = files.iter().flat_map(|file| gaps(file, &read(file), &rows)).collect();
    let tests: String = ["tests/e2e/remedies", "tests/e2e/safe_defaults", "tests/e2e"]
        .map(files_in)
        .concat()
        .iter()
        .map(|file| read(file))
        .collect();
    for Row { file, proof, .. } in &rows {
        let is_test = tests.contains(&format!("]\nfn {}()", proof.trim_matches('`')));
        if !files.contains(file) || !(is_test || REASONS.iter().any(|kind| proof.starts_with(kind))) {
            all.push(format!("{file}: no source of warnings, or \"{proof}\" is neither a test nor a reason"));
        }
    }
    assert!(all.is_empty(), "tests/e2e/remedies/README.md is outdated:\n{}", all.join("\n"));
}

#[test]
fn a_new_warning_a_new_command_and_a_stale_row_are_found() {
    let rows = rows("## a.rs\n| `disk` | run pomona prune | person: a reason |");
    let count = |body: &str| gaps("a.rs", &format!("fn disk() {{ {body} }}"), &rows).len();
    let listed = r#"finding("full", "run `pomona prune`");"#;
    assert_eq!(count(listed), 0);
    assert_eq!(count(&format!(r#"{listed} finding("slow", "wait");"#)), 1);
    assert_eq!(count(&format!(r#"{listed} advice = "run `pomona gc`";"#)), 1);
    assert_eq!(count(&format!(r#"{listed} }} fn other() {{ Item::new("a", "b")"#)), 1);
    assert_eq!(count(r#"finding("full", "make room");"#), 1);
}
