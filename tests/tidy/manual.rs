//! The manual against itself and the sources: links, and the error texts that it quotes.

use std::fs;
use std::path::PathBuf;

use pomona_tests::links::{problems_of_manual, problems_of_source};
use pomona_tests::root;

use crate::{is_test, tracked};

/// Files whose text users may see: programs, scripts, the dashboard, alert rules and the Grafana dashboard.
const SOURCES: &[&str] = &["*.rs", "*.sh", "*.js", "*.html", "*.py", "*.yml", "docs/monitoring/*.json"];

#[test]
fn every_link_of_the_manual_and_of_messages_resolves() {
    let mut problems = problems_of_manual(&root());
    // This file plants bad links.
    for file in tracked(SOURCES).iter().filter(|file| !file.ends_with("tidy/manual.rs")) {
        let broken = problems_of_source(&root(), &fs::read_to_string(file).unwrap());
        problems.extend(broken.iter().map(|problem| format!("{}: {problem}", file.display())));
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn planted_bad_links_are_found() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    fs::create_dir_all(root.join("docs/guides")).unwrap();
    let keys = "# Keys\n## `max_tokens`\n## Keys\n```sh\n# Comment\n[in a block](no.md)\n```\n`[in code](no.md)`\n\
        [a](#max_tokens) [b](#keys-1) [c](../README.md) [d](https://example.com/no.md)\n\
        [e](#comment) [f](tls.md) ![g](macs.png) <img src=\"chat.png\">";
    for (page, text) in [
        ("docs/README.md", "[Keys](guides/keys.md#keys)"),
        ("docs/guides/keys.md", keys),
        ("docs/guides/lost.md", "[Itself](lost.md)"),
    ] {
        fs::write(root.join(page), text).unwrap();
    }
    let expected = [
        "docs/guides/keys.md: #comment: no such heading",
        "docs/guides/keys.md: tls.md: no such file",
        "docs/guides/keys.md: macs.png: no such file",
        "docs/guides/keys.md: chat.png: no such file",
        "docs/guides/lost.md: the index does not lead to it",
    ];
    assert_eq!(problems_of_manual(root), expected);
    let source =
        r#"bail!("see docs/guides/keys.md#keys."); echo '(docs/keys.md)'; "docs/guides/keys.md#limits""#;
    let expected = ["docs/keys.md: no such file", "docs/guides/keys.md#limits: no such heading"];
    assert_eq!(problems_of_source(root, source), expected);
}

/// The code of a source file, without comments and unit tests, and with continued strings joined.
pub(crate) fn printed_text(source: &str) -> String {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = code.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    lines.collect::<Vec<_>>().join("\n").replace("\\\n", "")
}

/// The quotes of a page, in bold code, that no source has. `…` stands for a part that varies.
fn stale_quotes<'a>(page: &'a str, sources: &[String]) -> Vec<&'a str> {
    let quotes = page.split("**").skip(1).step_by(2);
    let quotes = quotes.filter_map(|bold| bold.strip_prefix('`')?.strip_suffix('`'));
    let is_printed = |quote: &str| {
        let has_parts = |source: &String| quote.split('…').all(|part| source.contains(part.trim()));
        sources.iter().any(has_parts)
    };
    quotes.filter(|quote| !is_printed(quote)).collect()
}

#[test]
fn troubleshooting_quotes_only_errors_that_exist() {
    let is_product = |file: &&PathBuf| !is_test(file) && !file.ends_with("tests.rs");
    let files = tracked(&["*.rs", "*.sh", "*.js", ":!xtask", ":!fuzz"]);
    let files = files.iter().filter(is_product);
    let sources: Vec<_> = files.map(|file| printed_text(&fs::read_to_string(file).unwrap())).collect();
    let page = fs::read_to_string(root().join("docs/start/troubleshooting.md")).unwrap();
    assert!(stale_quotes(&page, &[]).len() > 40, "quotes are in bold code");
    assert_eq!(stale_quotes(&page, &sources), [""; 0]);
}

#[test]
fn reworded_error_is_found() {
    let source =
        "// no quorum\nbail!(\"{name} is \\\n    too old\");\n#[cfg(test)]\nmod tests { \"no answer\" }";
    let page = "- **`… is too old`**, **`no quorum`**: a\n- **`no answer`**: b\n- **It is slow.** c";
    assert_eq!(stale_quotes(page, &[printed_text(source)]), ["no quorum", "no answer"]);
}

#[test]
fn every_automatic_action_names_a_test_that_exists() {
    let sources: String = tracked(&["*.rs"]).iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    let page = fs::read_to_string(root().join("docs/development/invariants.md")).unwrap();
    let (_, section) = page.split_once("\n## Automatic actions\n").unwrap();

    let actions = section.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| **")).skip(1);
    let mut tests: Vec<_> = actions.map(|row| row.rsplit('`').nth(1).unwrap_or(row)).collect();
    assert!(tests.len() > 40, "{tests:?}");

    tests.retain(|test| !sources.contains(&format!("fn {test}(")));
    assert_eq!(tests, [""; 0]);
}
