//! `pomona report --table requests`: single requests from the ledger, in this machine's time zone.

use anyhow::{Context, bail, ensure};
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use pomona_admin::usage;
use pomona_cluster_config::Config;
use pomona_common::{Effort, SamplingDefaults};
use pomona_ledger::{FoundRequests, Month, PastRequest, RequestQuery};
use pomona_report::document::{
    Cell, Document, INCOMPLETE, Row, Table, count, grouped, number, printable, text,
};
use serde_json::Value;

use crate::arguments::{Format, Report};
use crate::client::admin;
use crate::measure::documents;
use crate::terminal::format::counted;
use crate::terminal::tables;

const TABLE: &str = "requests";
/// Digits of an id that the dashboard and the log's short forms show.
const MIN_ID_DIGITS: usize = 8;

pub(super) fn are_asked_for(report: &Report) -> bool {
    let has_filter =
        [&report.request, &report.since, &report.until, &report.key].into_iter().any(Option::is_some);
    has_filter || report.output.table.as_ref().is_some_and(|table| table.eq_ignore_ascii_case(TABLE))
}

pub(super) fn run(config: &Config, report: &Report, json: bool) -> anyhow::Result<()> {
    let query = query(report, &ZonedDateTime::now())?;
    let found = admin::call(config, &usage::REQUESTS, [], &query)?;

    for why in &found.incomplete {
        tables::inform(&format!("warning: records may be missing: {}", printable(why)));
    }
    if let Some(id) = query.request.as_ref().filter(|_| found.requests.is_empty()) {
        bail!("the ledger has no request {id}: a request is recorded when it ends, unless it was invalid");
    }
    if found.left_out > 0 {
        let earlier = grouped(found.left_out);
        tables::inform(&format!(
            "warning: {earlier} earlier requests are left out: narrow the search with --until or --key"
        ));
    }
    let mut document = document(&found);
    if query.request.is_some() {
        document.tables.insert(1, Table::new("sampling", found.requests.iter().filter_map(sampling_row)));
        let mut samplings = found.requests.iter().filter_map(|request| request.sampling.as_ref());
        if samplings.any(|sampling| sampling.get("adds_index").is_some()) {
            document.summary.push_str(
                " This list had no seed. To repeat one answer, send its prompt alone, with the seed plus the answer's index.",
            );
        }
    }
    documents::write(document, &report.output, json, Format::Text)
}

/// Without a time or an id, the search covers the present month.
fn query(report: &Report, now: &ZonedDateTime) -> anyhow::Result<RequestQuery> {
    let time = |text: &Option<String>| text.as_deref().map(|text| parse_time(text, now)).transpose();
    let mut query = RequestQuery {
        since_s: time(&report.since)?,
        until_s: time(&report.until)?,
        from: report.key.clone(),
        request: report.request.as_deref().map(parse_id).transpose()?,
    };
    if let (Some(since_s), Some(until_s)) = (query.since_s, query.until_s) {
        ensure!(since_s < until_s, "--until is not after --since: a time without a day is today's");
    }

    let is_open = query.since_s.is_none() && query.until_s.is_none() && query.request.is_none();
    if let Some(month) =
        report.month.or_else(|| is_open.then(|| Month::of(now.timestamp().as_second() as u64)))
    {
        query.since_s = Some(month.seconds().start);
        query.until_s = Some(month.seconds().end);
    }
    Ok(query)
}

/// Responses put a word before the id, as in `chatcmpl-…` and `msg_…`.
fn parse_id(text: &str) -> anyhow::Result<String> {
    let id = text.trim().rsplit(['-', '_']).next().unwrap_or_default().to_ascii_lowercase();
    ensure!(
        id.len() >= MIN_ID_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit()),
        "`{}` is not a request's id: give at least its first {MIN_ID_DIGITS} digits",
        printable(text)
    );
    Ok(id)
}

/// Returns seconds since 1970. A day without a time is its beginning. When the clocks change, a repeated time
/// means its first occurrence, and a skipped time moves ahead by the gap.
fn parse_time(text: &str, now: &ZonedDateTime) -> anyhow::Result<u64> {
    let parse = || {
        let text = text.trim();
        let whole = if text.contains(':') { ("today", text) } else { (text, "00:00") };
        let (day, time) = text.split_once([' ', 'T']).unwrap_or(whole);
        let day = match day {
            "today" => now.date(),
            "yesterday" => now.date().yesterday().ok()?,
            date => Date::strptime("%Y-%m-%d", date).ok()?,
        };

        let time = ["%H:%M", "%H:%M:%S"].iter().find_map(|form| Time::strptime(form, time).ok())?;
        // Timestamps end a day before 9999-12-31, which people write for "no end".
        let beyond = if day.year() > 0 { Timestamp::MAX } else { Timestamp::MIN };
        let at = now.time_zone().to_timestamp(day.to_datetime(time)).unwrap_or(beyond);
        u64::try_from(at.as_second()).ok()
    };
    parse().with_context(|| {
        format!(
            "`{}` is not a local time such as `15:00`, `yesterday 15:00` or `2026-12-30 15:00`",
            printable(text)
        )
    })
}

fn document(found: &FoundRequests) -> Document {
    let reasons = found.incomplete.iter().map(|why| vec![("reason", text(why))]);
    Document {
        title: "Past requests".to_owned(),
        summary: format!(
            "{}, by their arrival in this machine's time zone.",
            counted(found.requests.len(), "request")
        ),
        tables: vec![
            Table { name: TABLE, rows: found.requests.iter().map(row).collect() },
            Table { name: INCOMPLETE, rows: reasons.collect() },
        ],
        ..Document::default()
    }
}

fn row(request: &PastRequest) -> Row {
    let optional = |value: &Option<String>| value.as_ref().map_or(Cell::Empty, text);
    let arrival = i64::try_from(request.at_ms).ok().and_then(|at_ms| Timestamp::from_millisecond(at_ms).ok());
    let from = match &request.from {
        Some(key) if request.has_key => key.clone(),
        Some(machine) => format!("{machine} (no key)"),
        None => "no key".to_owned(),
    };

    vec![
        (
            "time",
            arrival.map_or(Cell::Empty, |at| {
                text(at.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S"))
            }),
        ),
        ("request", text(&request.request)),
        ("from", text(from)),
        ("model", text(&request.model)),
        ("mac", optional(&request.machine)),
        ("moved_from", optional(&request.moved_from)),
        ("class", text(request.class)),
        ("class_by", optional(&request.class_reason)),
        ("first_token_ms", number(request.first_token_ms, 0)),
        ("waited_ms", number(request.queue_ms, 0)),
        ("took_ms", number(request.took_ms, 0)),
        ("prompt_tokens", count(request.prompt_tokens)),
        ("cached_tokens", count(request.cached_tokens)),
        ("output_tokens", count(request.completion_tokens)),
        ("joules", number(request.joules, 1)),
        ("outcome", text(outcome(request))),
        ("fingerprint", optional(&request.fingerprint)),
        ("finish_reason", text(request.finish_reasons.join(", "))),
    ]
}

/// The fields with which a request gets the same answer again.
fn sampling_row(request: &PastRequest) -> Option<Row> {
    let sampling = request.sampling.as_ref()?;
    let cell = |field: &str| match sampling.get(field) {
        Some(Value::Number(value)) => Cell::Exact(value.to_string()),
        Some(Value::String(word)) => text(word),
        _ => Cell::Empty,
    };
    let fields = ["seed"].into_iter().chain(SamplingDefaults::FIELDS).chain(["max_tokens", Effort::FIELD]);
    Some(fields.map(|field| (field, cell(field))).collect())
}

/// In the dashboard's words.
fn outcome(request: &PastRequest) -> String {
    match request.outcome.as_str() {
        "left" => "cancelled".to_owned(),
        "finished" if request.missed.is_empty() => "in time".to_owned(),
        "finished" if request.missed.iter().any(|budget| budget == "ttft") => "late".to_owned(),
        "finished" => "slow".to_owned(),
        other => other.replace('_', " "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_local_and_a_day_alone_is_its_beginning() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let now = at("2027-01-01T00:30:00+02:00")
            .to_zoned_datetime(TimeZone::posix("EET-2EEST,M3.5.0/3,M10.5.0/4").unwrap());
        for (text, expected) in [
            ("15:00", "2027-01-01T13:00:00Z"),
            ("yesterday 15:00", "2026-12-31T13:00:00Z"),
            ("2026-12-30", "2026-12-29T22:00:00Z"),
            ("2026-7-1 9:05", "2026-07-01T06:05:00Z"),
            ("2026-10-25 03:30", "2026-10-25T00:30:00Z"),
            ("2026-03-29 03:30", "2026-03-29T01:30:00Z"),
            ("2026-12-30T15:00:07", "2026-12-30T13:00:07Z"),
        ] {
            assert_eq!(parse_time(text, &now).unwrap(), at(expected).as_second() as u64, "{text}");
        }
        assert!(parse_time("9999-12-31", &now).is_ok());
        for bad in ["", "3pm", "25:00", "30.12.2026", "1969-01-01", "-9999-01-01"] {
            assert!(parse_time(bad, &now).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_id_may_have_the_word_that_its_protocol_puts_before_it() {
        for text in ["0123abcd", "chatcmpl-0123ABCD", " msg_0123abcd"] {
            assert_eq!(parse_id(text).unwrap(), "0123abcd");
        }
        for bad in ["", "0123", "\",\"key\":null"] {
            assert!(parse_id(bad).is_err(), "{bad}");
        }
    }
}
