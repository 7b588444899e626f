//! The manual's table of limits against the constants.

use pomona_common::limits;
use pomona_tests::root;

/// A count with commas between thousands.
fn count(number: usize) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

fn mib(bytes: usize) -> String {
    assert_eq!(bytes % (1 << 20), 0);
    format!("{} MiB", count(bytes >> 20))
}

#[test]
fn limits_table_matches_the_code() {
    let expected = [
        ("Body, also after decompression", mib(limits::CHAT_BODY_BYTES)),
        ("Body with its old images", mib(limits::BODY_WITH_IMAGES_BYTES)),
        ("JSON values of a body", count(limits::JSON_VALUES)),
        ("Objects and arrays among them", count(limits::JSON_CONTAINERS)),
        ("JSON depth", count(limits::JSON_DEPTH)),
        ("Text of a prompt", mib(limits::PROMPT_TEXT_BYTES)),
        ("Messages or items", count(limits::MESSAGES)),
        ("Tools", count(limits::TOOLS)),
        ("Schema of an answer", mib(limits::SCHEMA_BYTES)),
        ("Texts of `guided_choice`", count(limits::GUIDED_CHOICES)),
        ("Stop strings", count(limits::STOP_STRINGS)),
        ("Bytes of a stop string", count(limits::STOP_STRING_BYTES)),
        ("Answers (`n`)", count(limits::CHOICES as usize)),
        ("`top_logprobs`", count(limits::TOP_LOGPROBS as usize)),
        ("Entries of `logit_bias`", count(limits::LOGIT_BIAS_ENTRIES)),
        ("Requests of one class at once", count(limits::REQUESTS_OF_CLASS)),
        ("Time to send a body", format!("{} s", limits::BODY_READ_TIMEOUT.as_secs())),
    ];
    let page = std::fs::read_to_string(root().join("docs/reference/api.md")).unwrap();
    let (_, section) = page.split_once("\n## Limits\n").unwrap();
    let lines = section.lines().skip_while(|line| !line.starts_with("|---"));
    let rows = lines.skip(1).take_while(|line| line.starts_with('|'));
    let rows = rows.map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        (cells[1], cells[2].to_owned())
    });
    assert_eq!(rows.collect::<Vec<_>>(), expected);
}
