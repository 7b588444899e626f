//! Calendar months in UTC.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use time::{Date, Duration, OffsetDateTime};

/// The end of 2099. It bounds the number of months that wrong clocks can name.
const LAST_S: u64 = 4_102_444_799;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Month {
    first_day: Date,
}

impl Month {
    /// The month of a time in seconds since 1970.
    pub fn of(at_s: u64) -> Self {
        let day = (OffsetDateTime::UNIX_EPOCH + Duration::seconds(at_s.min(LAST_S) as i64)).date();
        Self { first_day: day - Duration::days(i64::from(day.day()) - 1) }
    }

    /// The first month of 1970 is its own predecessor.
    pub(crate) fn previous(self) -> Self {
        Self::of(self.seconds().start.saturating_sub(1))
    }

    /// Its span in seconds since 1970.
    pub fn seconds(self) -> Range<u64> {
        let start = self.first_day.midnight().assume_utc().unix_timestamp() as u64;
        let days = self.first_day.month().length(self.first_day.year());
        start..start + u64::from(days) * 86_400
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:02}", self.first_day.year(), u8::from(self.first_day.month()))
    }
}

impl FromStr for Month {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let first_day = text.split_once('-').and_then(|(year, month)| {
            let year = year.parse().ok().filter(|year| (1970..2100).contains(year))?;
            Date::from_calendar_date(year, month.parse::<u8>().ok()?.try_into().ok()?, 1).ok()
        });
        let first_day = first_day.ok_or_else(|| format!("`{text}` is not a month such as 2026-12"))?;
        Ok(Self { first_day })
    }
}

impl From<Month> for String {
    fn from(month: Month) -> Self {
        month.to_string()
    }
}

impl TryFrom<String> for Month {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}
