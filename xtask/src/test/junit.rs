//! Reads the tests' durations from nextest's JUnit report.

/// The names and seconds of a report's tests. The names are Rust's paths, which XML does not escape.
pub(super) fn test_seconds(xml: &str) -> Vec<(String, f64)> {
    let tags = xml.split("<testcase").skip(1).filter_map(|rest| Some(rest.split_once('>')?.0));
    tags.filter_map(name_and_seconds).collect()
}

fn name_and_seconds(tag: &str) -> Option<(String, f64)> {
    let attribute = |name: &str| Some(tag.split_once(&format!(" {name}=\""))?.1.split_once('"')?.0);
    Some((format!("{} {}", attribute("classname")?, attribute("name")?), attribute("time")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passed_and_failed_tests_have_their_own_times() {
        let xml = r#"<testsuites name="nextest-run" tests="2" time="9.000">
            <testsuite name="pomona-link::integration" tests="2">
                <testcase name="join::once" classname="pomona-link::integration" timestamp="2026-12-31T06:00:00.000+00:00" time="0.250"/>
                <testcase name="join::twice" classname="pomona-link::integration" time="8.500">
                    <failure type="test failure">&lt;testcase name="a" classname="b" time="1"&gt;</failure>
                </testcase>
            </testsuite></testsuites>"#;

        let times = test_seconds(xml);
        let name = |test: &str| format!("pomona-link::integration join::{test}");
        assert_eq!(times, [(name("once"), 0.25), (name("twice"), 8.5)]);
    }
}
