//! Clouds: approvals, budgets, and a record of every request sent to them. A majority of the coordinators commits a
//! reservation before a request goes to a cloud: that checks approval and budget and writes the record in one step.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{Class, CloudName, KeyId, ModelName, Money, Pools, RequestId};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::records::audit::{AuditBook, AuditRecord};

/// Limit on cloud requests in flight.
pub(crate) const MAX_OPEN_SPILLS: usize = 512;
/// Seconds after which a request is over. Unless settled, it counts with all that was reserved. Coordinators of all
/// versions apply this value, so it does not change with other limits.
pub const MAX_SPILL_S: u64 = 1200;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudBook {
    /// The clouds that may be asked.
    pub approvals: BTreeMap<CloudName, Approval>,
    /// Usage of each cloud this month, also of those no longer approved.
    pub spent: BTreeMap<CloudName, Month>,
    /// Cloud usage of each API key this month.
    pub of_keys: BTreeMap<KeyId, Month>,
    /// Monthly cloud budgets of API keys. Keys without one have no limit of their own.
    pub budgets: BTreeMap<KeyId, Money>,
    /// Requests that are reserved and not yet settled.
    pub open: BTreeMap<SpillId, Open>,
    /// Models whose prompts go to no cloud and no rented machine.
    pub private: BTreeSet<ModelName>,
    /// Every request that went to a cloud, in an audit log of its own: they far outnumber changes.
    pub spills: AuditBook,
}

/// An operator's approval of a cloud.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    /// The approved address. A cloud that is configured at another one is not approved.
    pub address: String,
    /// Name that the approving operator gave.
    pub by: String,
    /// When, in seconds since 1970.
    pub at_s: u64,
    /// Until when, in seconds since 1970.
    pub until_s: u64,
    /// How much it may cost in a month (UTC).
    pub monthly_money: Money,
    /// Tokens of prompts and answers in a month.
    pub monthly_tokens: u64,
}

/// Usage in one month.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Month {
    /// Months since the year 0, UTC.
    pub month: u32,
    /// Cost so far, including open reservations.
    pub money: Money,
    /// Tokens so far, including open reservations.
    pub tokens: u64,
    pub requests: u64,
}

/// One attempt at a cloud: asking a second cloud for the same answer is another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SpillId {
    pub request: RequestId,
    /// Index of the answer.
    pub choice: u32,
    /// Random, to tell attempts apart.
    pub attempt: u64,
}

/// The most that a request can use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved {
    pub cloud: CloudName,
    pub key: Option<KeyId>,
    pub money: Money,
    /// Tokens of prompt and answer.
    pub tokens: u64,
    /// When, in seconds since 1970.
    pub at_s: u64,
}

/// A request in flight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    pub reserved: Reserved,
    /// The month that it is booked in, as in [`Month`].
    pub month: u32,
}

impl Open {
    pub(crate) fn is_over(&self, now_s: u64) -> bool {
        self.reserved.at_s.saturating_add(MAX_SPILL_S) <= now_s
    }
}

/// A request that is to go to a cloud.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spill {
    pub id: SpillId,
    pub reserved: Reserved,
    /// The cloud's address in the configuration of the sender.
    pub address: String,
    /// The model that the client asked for.
    pub model: ModelName,
    pub class: Class,
    /// Where the request may be answered.
    pub pools: Pools,
    /// Its record in the audit log.
    pub record: AuditRecord,
}

/// What a request used in the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudUsage {
    pub money: Money,
    /// Tokens of prompt and answer.
    pub tokens: u64,
}

/// Months since the year 0, UTC.
pub fn month_of(at_s: u64) -> u32 {
    let at = i64::try_from(at_s).ok().map(OffsetDateTime::from_unix_timestamp);
    match at {
        Some(Ok(at)) => u32::try_from(at.year()).unwrap_or(0) * 12 + u32::from(u8::from(at.month())) - 1,
        Some(Err(_)) | None => u32::MAX,
    }
}

impl Month {
    /// Usage as of a time: zero once a new month has begun. A clock that lags behind does not reset it.
    #[must_use]
    pub fn at(self, now_s: u64) -> Self {
        self.from(month_of(now_s))
    }

    fn from(self, month: u32) -> Self {
        if self.month >= month { self } else { Self { month, ..Self::default() } }
    }

    pub(crate) fn take(&mut self, month: u32, reserved: &Reserved) {
        *self = self.from(month);
        self.money = self.money.plus(reserved.money);
        self.tokens = self.tokens.saturating_add(reserved.tokens);
        self.requests += 1;
    }

    /// Replaces what was reserved by the actual usage.
    pub(crate) fn settle(&mut self, Open { reserved, month }: &Open, took: &CloudUsage) {
        if self.month != *month {
            return;
        }
        self.money = self.money.minus(reserved.money).plus(took.money);
        self.tokens = self.tokens.saturating_sub(reserved.tokens).saturating_add(took.tokens);
    }
}

impl CloudBook {
    /// Whether a model's prompts stay on the team's own machines.
    pub fn is_private(&self, model: &ModelName) -> bool {
        self.private.contains(model)
    }
}
