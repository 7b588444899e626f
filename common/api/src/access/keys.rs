//! Authentication and usage limits at this endpoint: the shell around `pomona_keys`.

mod line;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use pomona_clocks::wall_s;
use pomona_common::policy::key::{KeyRecord, KeyTerms};
use pomona_common::policy::spending::{Amount, Batch};
use pomona_common::{Class, KeyId, ModelName, NodeId, Pools};
use pomona_keys::{Denied, KeyRing, KeySecret, Meter, PREFIX, Reserved};

pub(crate) use self::line::LineSink;
pub use self::line::{LineOptions, PendingCharge};
use crate::access::operators::Operators;
use crate::access::response_store::{CallerStore, ResponseStore};
use crate::http::routes::is_about_machine;

/// Keys known to an endpoint. Clones share it.
#[derive(Debug, Clone)]
pub struct Access {
    /// Whether a key is required, as on endpoints that other machines can reach.
    required: Arc<AtomicBool>,
    tenancy: Arc<Mutex<Tenancy>>,
    /// Web pages that may ask.
    origins: Arc<[String]>,
    operators: Arc<Operators>,
    metrics_keys: Option<Arc<[String]>>,
    responses: Arc<ResponseStore>,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    ring: KeyRing,
    meter: Meter,
}

/// Whose machine an endpoint runs on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Tenancy {
    #[default]
    Team,
    /// A rented machine, which is given no keys.
    Rented {
        /// Whether a coordinator requires keys, so that no request can be served here.
        needs_keys: bool,
    },
}

/// Caller; without a key it may do everything, where none is required.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller {
    key: Option<(KeyId, Arc<KeyRecord>)>,
    /// Set if the request is a line of a batch job.
    line: Option<LineSink>,
    /// Whether the client is on this machine, and no proxy or tunnel here has marked the request as another's.
    pub(crate) is_direct: bool,
}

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
    /// `instance` is the random id of the process.
    pub fn new(required: bool, instance: u64) -> Self {
        let inner = Inner { ring: KeyRing::default(), meter: Meter::new(instance) };
        Self {
            required: Arc::new(required.into()),
            tenancy: Arc::default(),
            origins: Arc::new([]),
            metrics_keys: None,
            operators: Arc::default(),
            responses: Arc::default(),
            inner: Arc::new(Mutex::new(inner)),
        }
    }

    /// Lets web pages of these origins ask.
    #[must_use]
    pub fn with_origins(mut self, origins: &[String]) -> Self {
        self.origins = origins.into();
        self
    }

    /// Opens `/metrics` to the keys with these names alone.
    #[must_use]
    pub fn with_metrics_keys(mut self, names: Option<&[String]>) -> Self {
        self.metrics_keys = names.map(Into::into);
        self
    }

    /// Checks that metrics may be read: they name all machines.
    pub(crate) fn may_see_metrics(&self, caller: &Caller) -> Result<(), Denied> {
        let is_allowed = match (&caller.key, &self.metrics_keys) {
            (None, _) => true,
            (Some((_, key)), Some(names)) => names.contains(&key.name),
            // Scrapers that were set up for version 0.1.0 have such a key.
            (Some((_, key)), None) => key.terms == KeyTerms::default(),
        };
        is_allowed.then_some(()).ok_or(Denied::Metrics)
    }

    pub(crate) fn operators(&self) -> &Operators {
        &self.operators
    }

    /// The stored responses that a caller may read.
    pub(crate) fn responses(&self, caller: &Caller) -> CallerStore {
        if caller.is_line() {
            // Thousands of lines would evict the conversations of interactive clients.
            return CallerStore::default();
        }
        CallerStore { store: self.responses.clone(), key: caller.key() }
    }

    pub(crate) fn origins(&self) -> &[String] {
        &self.origins
    }

    /// Whether a key is required.
    pub fn is_required(&self) -> bool {
        self.required.load(Ordering::SeqCst)
    }

    /// Call it before the endpoint begins to listen on another address.
    pub fn set_required(&self, required: bool) {
        self.required.store(required, Ordering::SeqCst);
    }

    pub fn set_tenancy(&self, tenancy: Tenancy) {
        *self.tenancy.lock() = tenancy;
    }

    /// Authenticates a request for a path. A rented machine refuses one that has or needs a key.
    pub(crate) fn caller_of(&self, path: &str, headers: &HeaderMap) -> Result<Caller, Denied> {
        let caller = self.caller(headers);
        let Tenancy::Rented { needs_keys } = *self.tenancy.lock() else {
            return caller;
        };
        match caller {
            Ok(caller) if !needs_keys || is_about_machine(path) => Ok(caller),
            Ok(_) | Err(Denied::Missing) => Err(Denied::Rented { has_key: false }),
            Err(_) => Err(Denied::Rented { has_key: true }),
        }
    }

    /// Updates the known keys.
    pub fn learn(&self, change: impl FnOnce(&mut KeyRing)) {
        let mut inner = self.inner();
        let Inner { ring, meter } = &mut *inner;
        change(ring);
        meter.counted(ring.charged, wall_s());
    }

    /// Usage to report to the cluster: the same batch until [`Access::learn`] confirms it.
    pub fn batch(&self) -> Option<Batch> {
        self.inner().meter.batch()
    }

    /// Authenticates by `Authorization: Bearer` or `x-api-key`; some clients send both, of which one is ours. Where no
    /// key is required, other keys are ignored: many clients send one.
    pub(crate) fn caller(&self, headers: &HeaderMap) -> Result<Caller, Denied> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let bearer = text("authorization").and_then(|value| {
            let (scheme, key) = value.split_once(' ')?;
            scheme.eq_ignore_ascii_case("bearer").then_some(key.trim())
        });
        let shown = [bearer, text("x-api-key").map(str::trim)];
        let mut shown = shown.into_iter().flatten().filter(|shown| !shown.is_empty());
        let ours = shown.clone().find(|shown| shown.starts_with(PREFIX));
        let Some(ours) = ours else {
            return match shown.next() {
                _ if !self.is_required() => Ok(Caller::default()),
                Some(_) => Err(Denied::Invalid),
                None => Err(Denied::Missing),
            };
        };
        let secret: KeySecret = ours.parse().map_err(|_| Denied::Invalid)?;
        let record = self.inner().ring.open(&secret, wall_s())?.clone();
        Ok(Caller::with_key(secret.id(), record))
    }

    /// Looks up the key of a batch job by id. Its secret was checked when the job was created.
    pub(crate) fn owner(&self, key: Option<KeyId>) -> Result<Caller, Denied> {
        let Some(id) = key else {
            return Ok(Caller::default());
        };
        let record = self.inner().ring.valid(id, wall_s())?.clone();
        Ok(Caller::with_key(id, record))
    }

    /// What a key has used in this minute and today.
    pub(crate) fn spent(&self, key: KeyId) -> [Amount; 2] {
        let inner = self.inner();
        inner.meter.spent(&inner.ring, key, wall_s())
    }

    /// Admits a request for a model.
    pub(crate) fn begin(&self, caller: &Caller, model: &ModelName) -> Result<Option<KeyReservation>, Denied> {
        let Some((id, record)) = &caller.key else {
            return Ok(None);
        };
        let mut inner = self.inner();
        let Inner { ring, meter } = &mut *inner;
        let reserved = match caller.is_line() {
            true => meter.begin_deferred(ring, (*id, record), model, wall_s())?,
            false => meter.begin(ring, (*id, record), model, wall_s())?,
        };
        drop(inner);
        Ok(Some(KeyReservation {
            access: self.clone(),
            record: record.clone(),
            line: caller.line.clone(),
            held: Mutex::new(Held { reserved: Some(reserved), unmetered: 0, granted: 0, is_parked: false }),
        }))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Caller {
    fn with_key(id: KeyId, record: KeyRecord) -> Self {
        Self { key: Some((id, Arc::new(record))), ..Self::default() }
    }

    /// The same caller for one line of a batch job.
    pub(crate) fn for_line(mut self, sink: LineSink) -> Self {
        self.line = Some(sink);
        self
    }

    pub(crate) fn line(&self) -> Option<LineSink> {
        self.line.clone()
    }

    pub(crate) fn is_line(&self) -> bool {
        self.line.is_some()
    }

    /// The node on the caller's machine, if it has one.
    pub(crate) fn origin(&self, own_node: impl FnOnce() -> Option<NodeId>) -> Option<NodeId> {
        match &self.line {
            Some(line) => line.origin(),
            None => self.is_direct.then(own_node).flatten(),
        }
    }

    /// Kinds of machine that may answer.
    pub(crate) fn reach(&self) -> Pools {
        self.terms().map(KeyTerms::reach).unwrap_or_default()
    }

    pub(crate) fn terms(&self) -> Option<&KeyTerms> {
        self.key.as_ref().map(|(_, record)| &record.terms)
    }

    pub(crate) fn name(&self) -> Option<&str> {
        self.key.as_ref().map(|(_, record)| record.name.as_str())
    }

    pub(crate) fn key(&self) -> Option<KeyId> {
        self.key.as_ref().map(|(id, _)| *id)
    }

    /// Checks that a model may be asked for.
    pub(crate) fn may_ask(&self, model: &ModelName) -> Result<(), Denied> {
        match self.terms() {
            Some(terms) if !terms.allow_model(model) => Err(Denied::Model(model.clone())),
            _ => Ok(()),
        }
    }

    /// Checks that requests may have this class.
    pub(crate) fn may_be(&self, class: Class) -> Result<(), Denied> {
        match self.terms() {
            Some(terms) if !terms.allow_class(class) => Err(Denied::Class(class)),
            _ => Ok(()),
        }
    }

    /// Salt of the KV cache: prefixes are shared by requests of one key, or by those without a key.
    pub(crate) fn cache_salt(&self) -> u64 {
        self.key().map_or(0, KeyId::cache_salt)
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
    use axum::http::HeaderValue;
    use pomona_common::policy::key::{KeyHash, KeyLimits};

    use super::*;

    type Shown<'a> = &'a [(&'static str, &'a str)];

    fn key() -> KeySecret {
        KeySecret::new(KeyId::from_bits(3 << 64 | 5), 7)
    }

    fn entry(required: bool, terms: KeyTerms) -> Access {
        let access = Access::new(required, 1);
        access.learn(|ring| {
            let record = KeyRecord { terms, ..KeyRecord::new("ci", key().hash(), 0) };
            ring.keys.insert(key().id(), record);
        });
        access
    }

    fn headers(all: Shown<'_>) -> HeaderMap {
        let value = |text: &str| HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""));
        all.iter()
            .map(|(name, text)| (name.parse().unwrap_or(axum::http::header::VIA), value(text)))
            .collect()
    }

    #[test]
    fn key_is_read_from_every_supported_header() {
        let ours = key().to_string();
        let bearer = format!("bearer {ours}");
        let shown: [Shown<'_>; 4] = [
            &[("authorization", &bearer)],
            &[("x-api-key", &ours)],
            &[("authorization", "Bearer sk-dummy"), ("x-api-key", &ours)],
            &[("authorization", &bearer), ("x-api-key", "none")],
        ];
        for required in [true, false] {
            let access = entry(required, KeyTerms::default());
            for all in shown {
                let found = access.caller(&headers(all)).map(|caller| caller.terms().is_some());
                assert_eq!(found, Ok(true), "{all:?}");
            }
        }
    }

    #[test]
    fn foreign_credentials_pass_only_on_loopback() {
        let wrong = KeySecret::new(key().id(), 8).to_string();
        let cut = &key().to_string()[..40];
        let cases: [(Shown<'_>, Denied, bool); 5] = [
            (&[], Denied::Missing, true),
            (&[("authorization", "Basic abc")], Denied::Missing, true),
            (&[("x-api-key", "sk-dummy")], Denied::Invalid, true),
            (&[("x-api-key", &wrong)], Denied::Invalid, false),
            (&[("x-api-key", cut)], Denied::Invalid, false),
        ];
        let (loopback, lan) = (entry(false, KeyTerms::default()), entry(true, KeyTerms::default()));
        for (all, denied, is_open) in cases {
            let of = |access: &Access| access.caller(&headers(all)).map(|caller| caller.terms().is_some());
            assert_eq!(of(&lan), Err(denied.clone()), "{all:?}");
            assert_eq!(of(&loopback), if is_open { Ok(false) } else { Err(denied) }, "{all:?}");
        }
    }

    #[test]
    fn finished_request_charges_usage_and_releases_its_reservation() -> Result<(), Denied> {
        let limits = KeyLimits { concurrency: Some(1), tokens_per_day: Some(100), ..KeyLimits::default() };
        let terms = KeyTerms { limits, ..KeyTerms::default() };
        let access = entry(true, terms);
        let bearer = format!("Bearer {}", key());
        let caller = access.caller(&headers(&[("authorization", &bearer)]))?;
        let Ok(model) = "org/a".parse() else {
            return Err(Denied::Invalid);
        };
        let first = access.begin(&caller, &model)?;
        if let Some(reservation) = &first {
            reservation.reserve(100)?;
            (0..59).for_each(|_| reservation.took(1));
            reservation.took(1);
        }
        assert!(matches!(access.begin(&caller, &model), Err(Denied::Limited { .. })));
        drop(first);
        let second = access.begin(&caller, &model)?;
        let reservation = second.as_ref().ok_or(Denied::Missing)?;
        assert!(matches!(reservation.reserve(41), Err(Denied::Limited { .. })));
        reservation.reserve(40)?;
        let spent = access.batch().map(|batch| batch.spent[0].amount.tokens);
        assert_eq!(spent, Some(60));
        Ok(())
    }

    #[test]
    fn long_response_is_metered_while_streaming() -> Result<(), Denied> {
        let access = entry(true, KeyTerms::default());
        let bearer = format!("Bearer {}", key());
        let caller = access.caller(&headers(&[("authorization", &bearer)]))?;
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

    #[test]
    fn prefix_cache_is_isolated_per_key_and_from_anonymous_clients() {
        let caller =
            |bits| Caller::with_key(KeyId::from_bits(bits), KeyRecord::new("a", KeyHash([0; 32]), 0));
        let salts = [Caller::default(), caller(1), caller(2), caller(0)].map(|caller| caller.cache_salt());
        assert_eq!(salts[0], 0);
        assert!(salts[1] != salts[2] && salts[1..].iter().all(|salt| *salt != 0));
    }
}
