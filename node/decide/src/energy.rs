//! Divides the machine's energy among the sequences that hold a slot.
//!
//! Each moment belongs to its sequences in equal parts, so no moment is booked twice, and a rest is booked like a step.
//! A reading prices the time since the reading before it. A sequence that ends between two readings cannot wait for the
//! next one, so the latest one prices its last moments.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

/// Time without output or progress after which a sequence counts as stalled. An engine reports progress every second.
const STALL_AFTER: Duration = Duration::from_secs(3);
/// Longest time that one reading prices: twice the longest `probe.interval_ms`. The draw in a longer gap is unknown.
const MAX_READING_GAP: Duration = Duration::from_mins(2);
/// A sequence with a larger part of its time unmeasured has no energy, instead of too little.
const MAX_UNMEASURED_PART: f64 = 0.1;

/// The accounts of one machine. Times are those of a clock that stands still while the machine sleeps.
#[derive(Debug, Default)]
pub struct EnergyMeter {
    accounts: BTreeMap<u64, EnergyAccount>,
    /// Time up to which the accounts have their seconds.
    divided_until: Duration,
    read_at: Duration,
    watts: Option<f64>,
}

/// Seconds are the sequence's part of the machine's time.
#[derive(Debug, Default)]
struct EnergyAccount {
    worked_at: Duration,
    /// Since the latest reading.
    unpriced_s: f64,
    measured_s: f64,
    unmeasured_s: f64,
    joules: f64,
}

impl EnergyMeter {
    /// Notes that a sequence has got its slot, or has advanced. The first call opens its account.
    pub fn note_work(&mut self, sequence: u64, now: Duration) {
        let is_working = self.accounts.get(&sequence).is_some_and(|account| account.is_working(now));
        if !is_working {
            self.divide_time(now);
        }
        self.accounts.entry(sequence).or_default().worked_at = now;
    }

    /// Books the energy since the previous reading, which stands in for one reading that is unavailable.
    pub fn note_reading(&mut self, watts: Option<f64>, now: Duration) {
        self.divide_time(now);

        let price = watts.or(self.watts).filter(|_| self.is_recent(now));
        for account in self.accounts.values_mut() {
            account.book(price);
        }
        (self.watts, self.read_at) = (watts, now);
    }

    /// Closes a sequence's account. Returns its joules, if it had one and the power is known.
    pub fn close(&mut self, sequence: u64, now: Duration) -> Option<f64> {
        self.divide_time(now);

        let mut account = self.accounts.remove(&sequence)?;
        account.book(self.watts.filter(|_| self.is_recent(now)));
        let total_s = account.measured_s + account.unmeasured_s;
        (total_s > 0.0 && account.unmeasured_s <= MAX_UNMEASURED_PART * total_s).then_some(account.joules)
    }

    fn is_recent(&self, now: Duration) -> bool {
        now.saturating_sub(self.read_at) <= MAX_READING_GAP
    }

    /// Paused batch work does not pay for an editor's steps: stalled sequences get time only while none works.
    fn divide_time(&mut self, now: Duration) {
        let from = self.divided_until;
        self.divided_until = now.max(from);

        let is_any_working = self.accounts.values().any(|account| account.is_working(from));
        let pays = |account: &EnergyAccount| !is_any_working || account.is_working(from);
        let payers = self.accounts.values().filter(|account| pays(account)).count();
        for account in self.accounts.values_mut().filter(|account| pays(account)) {
            account.unpriced_s += now.saturating_sub(from).as_secs_f64() / payers as f64;
        }
    }
}

impl EnergyAccount {
    fn is_working(&self, at: Duration) -> bool {
        at < self.worked_at + STALL_AFTER
    }

    fn book(&mut self, watts: Option<f64>) {
        let seconds = std::mem::take(&mut self.unpriced_s);
        match watts {
            Some(watts) => {
                self.measured_s += seconds;
                self.joules += watts * seconds;
            }
            None => self.unmeasured_s += seconds,
        }
    }
}
