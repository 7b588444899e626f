//! Holds a request's share of its key's limits, and meters its tokens.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pomona_clocks::wall_s;
use pomona_common::ModelName;
use pomona_common::policy::key::KeyRecord;
use pomona_keys::{Denied, Reserved};

use super::line::LineSink;
use super::{Access, Caller, Inner};

/// An admitted request; dropping it releases its reservation and counts its usage.
#[derive(Debug)]
pub(crate) struct KeyReservation {
    access: Access,
    record: Arc<KeyRecord>,
    line: Option<LineSink>,
    held: Mutex<Held>,
}

#[derive(Debug)]
struct Held {
    /// `None` only while the reservation is dropped.
    reserved: Option<Reserved>,
    /// Tokens that the meter does not know yet.
    unmetered: u64,
    /// Tokens of granted prompts that no engine is known to compute yet. They stay reserved meanwhile.
    granted: u64,
    is_parked: bool,
}

/// Tokens between updates of the meter: long answers count at all endpoints while they run.
const METER_BATCH_TOKENS: u64 = 64;

impl Access {
    /// Admits a request for a model.
    pub(crate) fn begin(&self, caller: &Caller, model: &ModelName) -> Result<Option<KeyReservation>, Denied> {
        let Some((id, record)) = &caller.key else {
            return Ok(None);
        };
        let mut inner = self.inner();
        let Inner { ring, meter } = &mut *inner;
        let reserved = if caller.is_line() {
            meter.begin_deferred(ring, (*id, record), model, wall_s())?
        } else {
            meter.begin(ring, (*id, record), model, wall_s())?
        };
        drop(inner);
        Ok(Some(KeyReservation {
            access: self.clone(),
            record: record.clone(),
            line: caller.line.clone(),
            held: Mutex::new(Held { reserved: Some(reserved), unmetered: 0, granted: 0, is_parked: false }),
        }))
    }
}

impl KeyReservation {
    /// Reserves tokens for prompt and answers together.
    pub(crate) fn reserve(&self, tokens: u64) -> Result<(), Denied> {
        let mut held = self.held();
        let mut inner = self.access.inner();
        let Inner { ring, meter } = &mut *inner;
        match &mut held.reserved {
            Some(reserved) => meter.reserve(ring, &self.record, reserved, tokens, wall_s()),
            None => Ok(()),
        }
    }

    /// Checks that the key's day has room for one more line of open length.
    pub(crate) fn check_open_line(&self) -> Result<(), Denied> {
        let held = self.held();
        let inner = self.access.inner();
        match &held.reserved {
            Some(reserved) => inner.meter.check_open_line(&inner.ring, &self.record, reserved, wall_s()),
            None => Ok(()),
        }
    }

    /// Notes a prompt that a target has granted. It is charged unless the request never leaves its parking.
    pub(crate) fn note_prompt(&self, tokens: u64) {
        self.held().granted += tokens;
    }

    pub(crate) fn note_parking(&self) {
        self.held().is_parked = true;
    }

    pub(crate) fn charge_prompts(&self) {
        let granted = std::mem::take(&mut self.held().granted);
        self.took(granted);
    }

    /// Counts tokens that were read or made.
    pub(crate) fn took(&self, tokens: u64) {
        let mut held = self.held();
        held.unmetered += tokens;
        if held.unmetered < METER_BATCH_TOKENS {
            return;
        }
        let unmetered = std::mem::take(&mut held.unmetered);
        if let Some(reserved) = &mut held.reserved {
            self.access.inner().meter.take(reserved, unmetered, wall_s());
        }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock()
    }
}

impl Drop for KeyReservation {
    fn drop(&mut self) {
        let mut held = self.held();
        let unmetered = held.unmetered + if held.is_parked { 0 } else { held.granted };
        let Some(mut reserved) = held.reserved.take() else {
            return;
        };
        let mut inner = self.access.inner();
        inner.meter.take(&mut reserved, unmetered, wall_s());
        let deferred = reserved.take_deferred();
        inner.meter.end(reserved, 0, wall_s());
        drop(inner);
        if let Some((line, usage)) = self.line.as_ref().zip(deferred) {
            line.add_charge(&self.access, usage);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::KeyId;
    use pomona_common::policy::key::{KeyHash, KeyLimits, KeyTerms};

    use super::*;

    fn endpoint_and_caller(terms: KeyTerms) -> (Access, Caller) {
        let (access, id) = (Access::new(true, 1), KeyId::from_bits(5));
        let record = KeyRecord { terms, ..KeyRecord::new("ci", KeyHash([1; 32]), 0) };
        access.learn(|ring| {
            ring.keys.insert(id, record.clone());
        });
        (access, Caller::with_key(id, record))
    }

    #[test]
    fn finished_request_charges_usage_and_releases_its_reservation() -> Result<(), Denied> {
        let limits = KeyLimits { concurrency: Some(1), tokens_per_day: Some(100), ..KeyLimits::default() };
        let terms = KeyTerms { limits, ..KeyTerms::default() };
        let (access, caller) = endpoint_and_caller(terms);
        let Ok(model) = "org/a".parse() else {
            return Err(Denied::Invalid);
        };
        let first = access.begin(&caller, &model)?;
        if let Some(reservation) = &first {
            reservation.reserve(100)?;
            (0..59).for_each(|_| reservation.took(1));
            reservation.took(1);
        }
        assert_matches!(access.begin(&caller, &model), Err(Denied::Limited { .. }));
        drop(first);
        let second = access.begin(&caller, &model)?;
        let reservation = second.as_ref().ok_or(Denied::Missing)?;
        assert_matches!(reservation.reserve(41), Err(Denied::Limited { .. }));
        reservation.reserve(40)?;
        let spent = access.batch().map(|batch| batch.spent[0].amount.tokens);
        assert_eq!(spent, Some(60));
        Ok(())
    }

    #[test]
    fn long_response_is_metered_while_streaming() -> Result<(), Denied> {
        let (access, caller) = endpoint_and_caller(KeyTerms::default());
        let Ok(model) = "org/a".parse() else {
            return Err(Denied::Invalid);
        };
        let reservation = access.begin(&caller, &model)?.ok_or(Denied::Missing)?;
        reservation.reserve(1000)?;
        (0..100).for_each(|_| reservation.took(1));
        let spent = access.batch().map(|batch| batch.spent[0].amount.tokens);
        assert_eq!(spent, Some(METER_BATCH_TOKENS));
        Ok(())
    }
}
