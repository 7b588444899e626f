//! The manual's table of settings against the code. With `POMONA_TEST_WRITE_MANUAL=1` the test writes the table.

use std::fs;

use pomona_cluster_config::{SettingDescription, setting_descriptions};
use pomona_tests::root;

const HEAD: &str = "| setting | default | variable | meaning |\n|---|---|---|---|\n";
const REMEDY: &str = "run `POMONA_TEST_WRITE_MANUAL=1 cargo test -p pomona-tests --test tidy settings`";

fn as_code(items: &[impl AsRef<str>]) -> String {
    let quoted = items.iter().map(|item| format!("`{}`", item.as_ref()));
    quoted.collect::<Vec<_>>().join(", ")
}

fn row(setting: &SettingDescription) -> String {
    let (defaults, variables) = (as_code(&setting.defaults), as_code(&setting.variables));
    format!("| `{}` | {defaults} | {variables} | {} |", setting.key, setting.text)
}

#[test]
fn settings_table_matches_the_code() {
    let path = root().join("docs/reference/configuration.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(HEAD).unwrap();
    let (written, after) = rest.split_once("\n\n").unwrap();
    let rows: Vec<_> = setting_descriptions().iter().map(row).collect();

    if std::env::var("POMONA_TEST_WRITE_MANUAL").is_ok_and(|value| value == "1") {
        let table = rows.join("\n");
        fs::write(&path, format!("{before}{HEAD}{table}\n\n{after}")).unwrap();
    } else {
        assert_eq!(written.lines().collect::<Vec<_>>(), rows, "{REMEDY}");
    }
}
