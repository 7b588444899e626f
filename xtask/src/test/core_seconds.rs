//! Reads the processor time of each test from the records of `run-test.sh`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The core-seconds of the tests that left a record in this folder, by the names that the JUnit report has.
pub(super) fn read(folder: &Path) -> BTreeMap<String, f64> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    let texts = files.filter_map(|file| fs::read_to_string(file.path()).ok());
    texts.flat_map(|text| parse(&text)).collect()
}

/// A record has three lines: the test's name, and the user and system time of the shell and of its children.
fn parse(text: &str) -> Vec<(String, f64)> {
    let lines: Vec<_> = text.lines().collect();
    let record = |lines: &[&str]| {
        let children: Option<f64> = lines[2].split_whitespace().map(seconds).sum();
        Some((lines[0].to_owned(), children?))
    };
    lines.as_chunks::<3>().0.iter().filter_map(|three| record(three)).collect()
}

/// Parses a time such as `1m2.50s`. bash writes the decimal mark of the user's locale.
fn seconds(time: &str) -> Option<f64> {
    let (minutes, seconds) = time.strip_suffix('s')?.split_once('m')?;
    Some(minutes.parse::<f64>().ok()? * 60.0 + seconds.replace(',', ".").parse::<f64>().ok()?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn records_of_dash_and_of_a_german_bash_give_the_childrens_time() {
        let text = "e2e a\n0m9.000000s 0m9.000000s\n1m2.500000s 0m0.250000s\nsim b\n0m0,001s 0m0,002s\n0m3,500s 0m0,500s\n";

        assert_eq!(parse(text), [("e2e a".to_owned(), 62.75), ("sim b".to_owned(), 4.0)]);
    }

    #[test]
    fn the_script_records_a_failed_test_and_keeps_its_status() -> anyhow::Result<()> {
        let folder = tempfile::tempdir()?;
        let mut script = Command::new(crate::root().join("xtask/src/test/run-test.sh"));
        script.args(["sh", "-c", "exit 101"]).env("POMONA_TEST_CORE_SECONDS", folder.path());
        script.env("NEXTEST_BINARY_ID", "e2e").env("NEXTEST_TEST_NAME", "join::once");

        assert_eq!(script.status()?.code(), Some(101));
        assert_eq!(read(folder.path()).into_keys().collect::<Vec<_>>(), ["e2e join::once"]);
        Ok(())
    }
}
