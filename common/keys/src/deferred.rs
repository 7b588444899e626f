//! Usage that the meter counts against limits, but leaves to its holder to report.

use std::collections::BTreeMap;

use pomona_common::policy::spending::{Account, Amount, MINUTE_S, Spent};

/// Amounts by account and minute. They count until [`Meter::release`](crate::Meter::release).
#[derive(Debug, Default)]
pub struct DeferredUsage(BTreeMap<(Account, u64), Amount>);

impl DeferredUsage {
    pub(crate) fn add(&mut self, account: Account, at_s: u64, amount: Amount) {
        let sum = self.0.entry((account, at_s / MINUTE_S)).or_default();
        *sum = sum.plus(amount);
    }

    pub fn merge(&mut self, other: Self) {
        for ((account, minute), amount) in other.0 {
            self.add(account, minute * MINUTE_S, amount);
        }
    }

    /// One entry for each account and minute.
    pub fn spent(&self) -> Vec<Spent> {
        let entries = self.0.iter().map(|((account, minute), amount)| Spent {
            account: account.clone(),
            at_s: minute * MINUTE_S,
            amount: *amount,
        });
        entries.collect()
    }
}
