//! Sizes, times and counts as text.

use jiff::Timestamp;
use jiff::tz::TimeZone;
pub(crate) use pomona_admin::some_of;
use pomona_clocks::wall_s;
use pomona_common::protocol::prefill::PrefillProgress;
use pomona_report::document;

pub(crate) fn gib(bytes: f64) -> String {
    format!("{:.2} GiB", bytes / (1u64 << 30) as f64)
}

/// Time since a moment, which is given in seconds since 1970.
pub(crate) fn ago(at_s: u64) -> String {
    span(wall_s().saturating_sub(at_s))
}

pub(crate) fn span(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

/// A span that someone plans with. Whole hours would leave out up to a third of it.
pub(crate) fn exact_span(seconds: u64) -> String {
    match (seconds / 3600, seconds % 3600 / 60) {
        (0 | 1, _) | (_, 0) => span(seconds),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

/// How far a prefill is, as in `42 % of 13210 tokens, 35 s left`.
pub(crate) fn prefill(progress: PrefillProgress) -> String {
    let left = progress.left_ms.map(|ms| format!(", {} left", span(ms.div_ceil(1000).into())));
    format!("{} % of {}{}", progress.percent(), counted(progress.tokens, "token"), left.unwrap_or_default())
}

/// A moment in seconds since 1970, by this machine's time zone.
pub(crate) fn clock_time(at_s: u64) -> String {
    let at = i64::try_from(at_s).ok().and_then(|at_s| Timestamp::from_second(at_s).ok());
    or_dash(at.map(|at| at.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M")))
}

/// Time until a moment, which is given in seconds since 1970.
pub(crate) fn until(at_s: u64) -> String {
    match at_s.saturating_sub(wall_s()) {
        0 => "ended".to_owned(),
        left @ 1..=7199 => format!("in {} min", left.div_ceil(60)),
        left @ 7200..=172_799 => format!("in {} h", left / 3600),
        left => format!("in {} days", left / 86_400),
    }
}

/// A number with its noun, which has a regular plural.
pub(crate) fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let plural = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

/// A table cell for a value that may be unknown.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Another server's text as one short line, without the characters that steer a terminal or reverse the line.
pub(crate) fn printable(text: &str) -> String {
    const MAX_CHARS: usize = 400;
    document::printable(text).chars().take(MAX_CHARS).collect()
}
