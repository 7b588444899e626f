//! Meters keys at one endpoint: enforces limits, and reports usage to the cluster in batches.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use pomona_common::policy::key::{KeyLimits, KeyRecord};
use pomona_common::policy::spending::{
    Account, Amount, Batch, Charged, MINUTE_S, Spent, Windows, until_midnight_s,
};
use pomona_common::{KeyId, ModelName, limits};

use crate::deferred::DeferredUsage;
use crate::denied::{Bound, Denied};
use crate::ring::KeyRing;

/// Retry time of a key with too many requests running: their end is unknown.
const BUSY_RETRY_S: u64 = 1;
/// A minute and the one after it: by then all windows of now are over.
const MINUTES_S: u64 = 120;
const TOKENS_A_MINUTE: &str = "tokens a minute";
const TOKENS_A_DAY: &str = "tokens a day";
/// Account-minutes kept while the cluster takes no reports: sixteen for each of all keys.
const FRESH_MAX: usize = 65_536;

/// One of the windows, at a time.
type Window = fn(&Windows, u64) -> Amount;

#[derive(Debug)]
pub struct Meter {
    instance: u64,
    /// What runs now, by account.
    running: BTreeMap<Account, Running>,
    /// Usage that the cluster has not counted yet.
    own: BTreeMap<Account, Windows>,
    /// The part of `own` that is in no batch, by account and minute.
    fresh: BTreeMap<(Account, u64), Amount>,
    /// The batch on its way.
    sent: Option<Batch>,
    /// Number of the latest batch, and what it ended with: the next one goes on after it.
    number: u64,
    batch_cursor: Option<(Account, u64)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Running {
    requests: u32,
    /// Tokens that they may take.
    reserved: u64,
}

/// An admitted request and its reserved tokens. It has to be given back with [`Meter::end`].
#[derive(Debug)]
#[must_use]
pub struct Reserved {
    accounts: Vec<Account>,
    tokens: u64,
    /// `None` if the meter reports its usage.
    deferred: Option<DeferredUsage>,
}

impl Reserved {
    /// Removes the usage so far of a request from [`Meter::begin_deferred`].
    pub fn take_deferred(&mut self) -> Option<DeferredUsage> {
        self.deferred.as_mut().map(std::mem::take)
    }
}

impl Meter {
    /// `instance` is random, one for each process.
    pub fn new(instance: u64) -> Self {
        Self {
            instance,
            running: BTreeMap::new(),
            own: BTreeMap::new(),
            fresh: BTreeMap::new(),
            sent: None,
            number: 0,
            batch_cursor: None,
        }
    }

    /// What a key has used in this minute and today, as far as this endpoint knows.
    pub fn spent(&self, ring: &KeyRing, key: KeyId, now_s: u64) -> [Amount; 2] {
        let account = Account { key, model: None };
        [Windows::minute, Windows::day].map(|window| self.known(ring, &account, window, now_s))
    }

    /// Admits a request, and counts it from now on.
    ///
    /// # Errors
    /// A limit is reached.
    pub fn begin(
        &mut self,
        ring: &KeyRing,
        key: (KeyId, &KeyRecord),
        model: &ModelName,
        now_s: u64,
    ) -> Result<Reserved, Denied> {
        self.admit(ring, key, model, None, now_s)
    }

    /// Like [`Meter::begin`], but the request's usage is in no [`Meter::batch`].
    ///
    /// # Errors
    /// A limit is reached.
    pub fn begin_deferred(
        &mut self,
        ring: &KeyRing,
        key: (KeyId, &KeyRecord),
        model: &ModelName,
        now_s: u64,
    ) -> Result<Reserved, Denied> {
        self.admit(ring, key, model, Some(DeferredUsage::default()), now_s)
    }

    fn admit(
        &mut self,
        ring: &KeyRing,
        (key, record): (KeyId, &KeyRecord),
        model: &ModelName,
        mut deferred: Option<DeferredUsage>,
        now_s: u64,
    ) -> Result<Reserved, Denied> {
        let mut full = ReachedLimit::default();
        for (account, limits) in accounts(key, record, model) {
            let running = self.running.get(&account).map_or(0, |running| running.requests);
            if let Some(limit) = limits.concurrency.filter(|limit| running >= *limit) {
                full.note(BUSY_RETRY_S, bound(limit.into(), "requests at once", &account));
            }
            if let Some(limit) = limits.requests_per_minute {
                let limit = u64::from(limit);
                let fits = |at_s| self.known(ring, &account, Windows::minute, at_s).requests < limit;
                if !fits(now_s) {
                    full.note(until(now_s, MINUTES_S, fits), bound(limit, "requests a minute", &account));
                }
            }
        }
        full.refuse()?;
        let one = Amount { requests: 1, tokens: 0 };
        let accounts: Vec<Account> = accounts(key, record, model).map(|(account, _)| account).collect();
        for account in &accounts {
            self.running.entry(account.clone()).or_default().requests += 1;
            self.spend(account, one, deferred.as_mut(), now_s);
        }
        Ok(Reserved { accounts, tokens: 0, deferred })
    }

    /// Reserves tokens for a request, prompt and answers together, in place of those before.
    ///
    /// # Errors
    /// A limit is reached, or can never hold so many.
    pub fn reserve(
        &mut self,
        ring: &KeyRing,
        record: &KeyRecord,
        reserved: &mut Reserved,
        tokens: u64,
        now_s: u64,
    ) -> Result<(), Denied> {
        let mut full = ReachedLimit::default();
        for account in &reserved.accounts {
            let Some(limits) = limits_of(account, record) else {
                continue;
            };
            let held = self.running.get(account).map_or(0, |running| running.reserved);
            let held = held.saturating_sub(reserved.tokens);
            // A line of a job may exceed a minute's limit, and must not need a minute without other requests.
            let is_job_line = reserved.deferred.is_some();
            let checks: [(Option<u64>, &str, Window, u64, bool); 2] = [
                (limits.tokens_per_minute, TOKENS_A_MINUTE, Windows::minute, MINUTES_S, is_job_line),
                (limits.tokens_per_day, TOKENS_A_DAY, Windows::day, until_midnight_s(now_s), false),
            ];
            for (limit, of, window, at_most, may_exceed) in checks {
                let Some(limit) = limit else {
                    continue;
                };
                let bound = bound(limit, of, account);
                let tokens = if may_exceed { tokens.min(limit.div_ceil(2)) } else { tokens };
                if tokens > limit {
                    let needed = tokens;
                    return Err(Denied::TooMuch { needed, bound });
                }
                let spent = |at_s| self.known(ring, account, window, at_s).tokens;
                let fits = |at_s| spent(at_s).saturating_add(tokens) <= limit;
                if !fits(now_s) {
                    full.note(until(now_s, at_most, fits), bound);
                } else if spent(now_s).saturating_add(tokens).saturating_add(held) > limit {
                    // Running requests may return unused tokens at any moment.
                    full.note(BUSY_RETRY_S, bound);
                }
            }
        }
        full.refuse()?;
        for account in &reserved.accounts {
            let running = self.running.entry(account.clone()).or_default();
            let others = running.reserved.saturating_sub(reserved.tokens);
            running.reserved = others.saturating_add(tokens);
        }
        reserved.tokens = tokens;
        Ok(())
    }

    /// Checks that the day has room for one more line of open length, if each other request takes the default length.
    /// Such lines reserve little, so a full window of them would take a daily limit several times.
    ///
    /// # Errors
    /// It has to wait for running requests.
    pub fn check_open_line(
        &self,
        ring: &KeyRing,
        record: &KeyRecord,
        reserved: &Reserved,
        now_s: u64,
    ) -> Result<(), Denied> {
        let mut full = ReachedLimit::default();
        for account in &reserved.accounts {
            let Some(limit) = limits_of(account, record).and_then(|limits| limits.tokens_per_day) else {
                continue;
            };
            let running = self.running.get(account).map_or(0, |running| running.requests);
            let expected = u64::from(running.saturating_sub(1)) * u64::from(limits::DEFAULT_MAX_TOKENS);
            let spent = self.known(ring, account, Windows::day, now_s).tokens;
            if spent.saturating_add(expected) >= limit {
                full.note(BUSY_RETRY_S, bound(limit, TOKENS_A_DAY, account));
            }
        }
        full.refuse()
    }

    /// Charges tokens to a running request, and takes them off its reservation.
    pub fn take(&mut self, reserved: &mut Reserved, tokens: u64, now_s: u64) {
        let of_reserved = tokens.min(reserved.tokens);
        reserved.tokens -= of_reserved;
        for account in &reserved.accounts {
            if let Some(running) = self.running.get_mut(account) {
                running.reserved = running.reserved.saturating_sub(of_reserved);
            }
            let requests = 0;
            self.spend(account, Amount { requests, tokens }, reserved.deferred.as_mut(), now_s);
        }
    }

    /// Ends a request, and charges its last tokens. Its key may be gone meanwhile.
    pub fn end(&mut self, mut reserved: Reserved, tokens: u64, now_s: u64) {
        self.take(&mut reserved, tokens, now_s);
        for account in &reserved.accounts {
            if let Some(running) = self.running.get_mut(account) {
                running.requests = running.requests.saturating_sub(1);
                running.reserved = running.reserved.saturating_sub(reserved.tokens);
                if running.requests == 0 {
                    self.running.remove(account);
                }
            }
        }
    }

    /// Usage to report to the cluster: the unconfirmed batch, or a new one. Accounts take turns where there are more
    /// than fit one.
    pub fn batch(&mut self) -> Option<Batch> {
        if self.sent.is_none() && !self.fresh.is_empty() {
            let after = self.batch_cursor.take().map_or(Unbounded, Excluded);
            let next = self.fresh.range((after, Unbounded)).chain(&self.fresh);
            // Once around and no further.
            let count = limits::BATCH_ENTRIES.min(self.fresh.len());
            let next: Vec<(Account, u64)> = next.take(count).map(|(at, _)| at.clone()).collect();
            self.batch_cursor = next.last().cloned();
            let mut spent = Vec::with_capacity(count);
            for at in next {
                if let Some(amount) = self.fresh.remove(&at) {
                    let (account, minute) = at;
                    let at_s = minute * MINUTE_S;
                    spent.push(Spent { account, at_s, amount });
                }
            }
            self.number += 1;
            self.sent = Some(Batch { instance: self.instance, number: self.number, spent });
        }
        self.sent.clone()
    }

    /// Notes that the cluster has counted up to `charged`.
    pub fn counted(&mut self, charged: Option<Charged>, now_s: u64) {
        let is_counted = |batch: &mut Batch| charged.is_some_and(|charged| batch.is_in(charged));
        let Some(batch) = self.sent.take_if(is_counted) else {
            return;
        };
        self.release(&batch.spent, now_s);
    }

    /// Stops counting usage here: the cluster has counted it, or it was deferred and is not charged.
    pub fn release(&mut self, spent: &[Spent], now_s: u64) {
        for one in spent {
            if let Some(own) = self.own.get_mut(&one.account) {
                own.take_out(one.at_s, now_s, one.amount);
            }
        }
        self.own.retain(|_, own| !own.is_over(now_s));
    }

    fn spend(&mut self, account: &Account, amount: Amount, deferred: Option<&mut DeferredUsage>, now_s: u64) {
        if amount == Amount::default() {
            return;
        }
        self.own.entry(account.clone()).or_default().add(now_s, now_s, amount);
        if let Some(deferred) = deferred {
            return deferred.add(account.clone(), now_s, amount);
        }
        let fresh = self.fresh.entry((account.clone(), now_s / MINUTE_S)).or_default();
        *fresh = fresh.plus(amount);
        while self.fresh.len() > FRESH_MAX {
            // No report for so long: the oldest minute of an account is dropped.
            self.fresh.pop_first();
        }
    }

    /// Usage in a window: what the cluster has counted, and this endpoint's own since.
    fn known(&self, ring: &KeyRing, account: &Account, window: Window, at_s: u64) -> Amount {
        let of = |windows: Option<&Windows>| windows.map_or(Amount::default(), |one| window(one, at_s));
        of(ring.spent.get(account)).plus(of(self.own.get(account)))
    }
}

/// The reached limit with the longest wait.
#[derive(Default)]
struct ReachedLimit(Option<(u64, Bound)>);

impl ReachedLimit {
    fn note(&mut self, wait_s: u64, bound: Bound) {
        if self.0.as_ref().is_none_or(|(longest_s, _)| *longest_s < wait_s) {
            self.0 = Some((wait_s, bound));
        }
    }

    fn refuse(self) -> Result<(), Denied> {
        match self.0 {
            None => Ok(()),
            Some((retry_after_s, bound)) => Err(Denied::Limited { bound, retry_after_s }),
        }
    }
}

/// Accounts of a request: the key's, and the model's where the key has limits for it.
fn accounts<'a>(
    key: KeyId,
    record: &'a KeyRecord,
    model: &ModelName,
) -> impl Iterator<Item = (Account, &'a KeyLimits)> {
    let terms = &record.terms;
    let of_key = (Account { key, model: None }, &terms.limits);
    let of_model = terms.of_models.get_key_value(model).map(|(model, limits)| {
        let model = Some(model.clone());
        (Account { key, model }, limits)
    });
    std::iter::once(of_key).chain(of_model)
}

/// The limits of an account as the key has them now.
fn limits_of<'a>(account: &Account, record: &'a KeyRecord) -> Option<&'a KeyLimits> {
    match &account.model {
        None => Some(&record.terms.limits),
        Some(model) => record.terms.of_models.get(model),
    }
}

fn bound(limit: u64, of: &'static str, account: &Account) -> Bound {
    Bound { limit, of, model: account.model.clone() }
}

/// Seconds until something fits, if nothing else comes; `at_most` where sliding minutes do not help.
fn until(now_s: u64, at_most: u64, fits: impl Fn(u64) -> bool) -> u64 {
    (1..MINUTES_S).find(|wait_s| fits(now_s + wait_s)).unwrap_or(at_most)
}

#[cfg(test)]
mod tests;
