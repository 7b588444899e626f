//! Reads the tests' durations and failures from nextest's JUnit report.

const ENTITIES: [(&str, &str); 5] =
    [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")];
/// Lines that are kept at each end of an error.
const END_LINES: usize = 10;
const LINE_CHARS: usize = 200;

/// The names and seconds of a report's tests. The names are Rust's paths, which XML does not escape.
pub(super) fn test_seconds(xml: &str) -> Vec<(String, f64)> {
    let tags = xml.split("<testcase").skip(1).filter_map(|rest| Some(rest.split_once('>')?.0));
    tags.filter_map(name_and_seconds).collect()
}

/// The name of each failed test, with the first and last lines of its error.
pub(super) fn failures(xml: &str) -> Vec<String> {
    let failure = |case: &str| {
        let (name, _) = name_and_seconds(case.split_once('>')?.0)?;
        let text = case.split_once("<failure")?.1.split_once('>')?.1.split_once("</failure>")?.0;
        let text = ENTITIES.iter().fold(text.to_owned(), |text, (entity, sign)| text.replace(entity, sign));

        let mut lines: Vec<_> =
            text.lines().map(|line| line.chars().take(LINE_CHARS).collect::<String>()).collect();
        if lines.len() > 2 * END_LINES {
            lines.splice(END_LINES..lines.len() - END_LINES, ["…".to_owned()]);
        }
        Some(format!("{name}\n{}", lines.join("\n")))
    };

    xml.split("<testcase").skip(1).filter_map(failure).collect()
}

fn name_and_seconds(tag: &str) -> Option<(String, f64)> {
    let attribute = |name: &str| Some(tag.split_once(&format!(" {name}=\""))?.1.split_once('"')?.0);
    Some((format!("{} {}", attribute("classname")?, attribute("name")?), attribute("time")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_have_their_own_times_and_errors() {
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
        assert_eq!(failures(xml), [name("twice\n<testcase name=\"a\" classname=\"b\" time=\"1\">")]);
    }
}
