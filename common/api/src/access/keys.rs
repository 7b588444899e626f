//! Authentication and usage limits at this endpoint: the shell around `pomona_keys`.

mod line;
mod reservation;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use pomona_clocks::wall_s;
use pomona_common::policy::key::{KeyRecord, KeyTerms};
use pomona_common::policy::spending::{Amount, Batch};
use pomona_common::{Class, KeyId, ModelName, NodeId, Pools};
use pomona_keys::{Denied, KeyRing, KeySecret, Meter, PREFIX};

pub(crate) use self::line::LineSink;
pub use self::line::{LineOptions, PendingCharge};
pub(crate) use self::reservation::KeyReservation;
use crate::access::key_models::KeyModels;
use crate::access::proxy_marks::is_proxied;
use crate::access::response_store::{CallerStore, ResponseStore};
use crate::http::routes::is_about_machine;

/// Keys known to an endpoint. Clones share it.
#[derive(Debug, Clone)]
pub struct Access {
    /// Whether a key is required, as on endpoints that other machines can reach.
    required: Arc<AtomicBool>,
    /// Whether the cluster has or had a key. It is never cleared: revoking the last key must not open a tunnel to all.
    has_known_key: Arc<AtomicBool>,
    proxies_need_keys: bool,
    /// Set at the team's port, where a proxy need not mark its requests.
    is_teams: bool,
    admits_owner: bool,
    shows_schemas: bool,
    tenancy: Arc<Mutex<Tenancy>>,
    /// Web pages that may ask.
    origins: Arc<[String]>,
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
    /// Set once the aliases that the key names are resolved.
    pub(crate) models: Option<KeyModels>,
    /// Set if the request is a line of a batch job.
    line: Option<LineSink>,
    /// Whether the client is on this machine, and no proxy or tunnel here has marked the request as another's.
    pub(crate) is_direct: bool,
}

impl Access {
    /// `instance` is the random id of the process.
    pub fn new(required: bool, instance: u64) -> Self {
        let inner = Inner { ring: KeyRing::default(), meter: Meter::new(instance) };
        Self {
            required: Arc::new(required.into()),
            has_known_key: Arc::default(),
            proxies_need_keys: true,
            is_teams: false,
            admits_owner: false,
            shows_schemas: true,
            tenancy: Arc::default(),
            origins: Arc::new([]),
            metrics_keys: None,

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

    /// With `false`, a proxy's mark does not make a request need a key.
    #[must_use]
    pub fn with_proxies_need_keys(mut self, need_keys: bool) -> Self {
        self.proxies_need_keys = need_keys;
        self
    }

    /// Makes this the team's port, where every request may be a proxy's. With `admits_owner`, the state folder's
    /// [secret](super::owner::owner_secret) takes the place of a key.
    #[must_use]
    pub fn for_team(mut self, admits_owner: bool) -> Self {
        (self.is_teams, self.admits_owner) = (true, admits_owner);
        self
    }

    /// The tokens of a request that may be the owner's secret. A request with one of the cluster's keys goes by that key.
    pub(crate) fn claims_of_owner(&self, headers: &HeaderMap) -> Vec<String> {
        let shown = shown_tokens(headers);
        let may_be_owner = self.admits_owner && shown.clone().all(|token| !token.starts_with(PREFIX));
        shown.filter(|_| may_be_owner).map(str::to_owned).collect()
    }

    /// With `false`, the schema of an answer only restricts its tokens, and stays out of the prompt.
    #[must_use]
    pub fn with_shown_schemas(mut self, shows_schemas: bool) -> Self {
        self.shows_schemas = shows_schemas;
        self
    }

    pub(crate) fn shows_schemas(&self) -> bool {
        self.shows_schemas
    }

    /// Checks that metrics may be read: they name all machines.
    pub(crate) fn may_see_metrics(&self, caller: &Caller) -> Result<(), Denied> {
        let is_allowed = match (&caller.key, &self.metrics_keys) {
            (None, _) => true,
            (Some((_, key)), Some(names)) => names.contains(&key.name),
            // The manual gives scrapers such a key.
            (Some((_, key)), None) => key.terms == KeyTerms::default(),
        };
        is_allowed.then_some(()).ok_or(Denied::Metrics)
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

    /// Whether every request needs a key.
    pub fn is_required(&self) -> bool {
        self.required.load(Ordering::SeqCst)
            || (self.is_teams && self.proxies_need_keys && self.has_known_key())
    }

    /// Call it before the endpoint begins to listen on another address.
    pub fn set_required(&self, required: bool) {
        self.required.store(required, Ordering::SeqCst);
    }

    /// Whether a request with these headers needs a key.
    pub(crate) fn needs_key(&self, headers: &HeaderMap) -> bool {
        self.is_required() || (self.proxies_need_keys && self.has_known_key() && is_proxied(headers))
    }

    /// Whether the cluster has or had a key. The endpoint's owner keeps this across restarts.
    pub fn has_known_key(&self) -> bool {
        self.has_known_key.load(Ordering::SeqCst)
    }

    /// Records that the cluster has or had a key, which this endpoint need not hold.
    pub fn note_key(&self) {
        self.has_known_key.store(true, Ordering::SeqCst);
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
            Ok(_) | Err(Denied::Missing | Denied::Proxied { has_key: false }) => {
                Err(Denied::Rented { has_key: false })
            }
            Err(_) => Err(Denied::Rented { has_key: true }),
        }
    }

    /// Updates the known keys.
    pub fn learn(&self, change: impl FnOnce(&mut KeyRing)) {
        let mut inner = self.inner();
        let Inner { ring, meter } = &mut *inner;
        change(ring);
        meter.counted(ring.charged, wall_s());

        if !ring.keys.is_empty() {
            self.note_key();
        }
    }

    /// Usage to report to the cluster: the same batch until [`Access::learn`] confirms it.
    pub fn batch(&self) -> Option<Batch> {
        self.inner().meter.batch()
    }

    /// Authenticates by `Authorization: Bearer` or `x-api-key`; some clients send both, of which one is ours. Where no
    /// key is required, other keys are ignored: many clients send one.
    pub(crate) fn caller(&self, headers: &HeaderMap) -> Result<Caller, Denied> {
        let mut shown = shown_tokens(headers);
        let ours = shown.clone().find(|shown| shown.starts_with(PREFIX));
        let Some(ours) = ours else {
            return match shown.next() {
                _ if !self.needs_key(headers) => Ok(Caller::default()),
                other if !self.is_required() => Err(Denied::Proxied { has_key: other.is_some() }),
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

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

fn shown_tokens(headers: &HeaderMap) -> impl Iterator<Item = &str> + Clone {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let bearer = text("authorization").and_then(|value| {
        let (scheme, key) = value.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(key.trim())
    });
    [bearer, text("x-api-key").map(str::trim)].into_iter().flatten().filter(|shown| !shown.is_empty())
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

    /// The name of the model to look up for a request, which a line's job may have fixed.
    pub(crate) fn model_name(&self, requested: &str) -> String {
        let of_job = self.line.as_ref().and_then(LineSink::model);
        of_job.map_or_else(|| requested.to_owned(), |model| model.to_string())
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
        self.terms().map_or_default(KeyTerms::reach)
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
        let is_allowed = match &self.models {
            Some(models) => models.allow(model),
            None => self.terms().is_none_or(|terms| terms.allow_model(model)),
        };
        is_allowed.then_some(()).ok_or_else(|| Denied::Model(model.clone()))
    }

    /// Checks that requests may have this class.
    pub(crate) fn may_be(&self, class: Class) -> Result<(), Denied> {
        match self.terms() {
            Some(terms) if !terms.allow_class(class) => Err(Denied::Class(class)),
            _ => Ok(()),
        }
    }

    /// Stands for the key in a request; 0 without one.
    pub(crate) fn cache_salt(&self) -> u64 {
        self.key().map_or(0, KeyId::cache_salt)
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use pomona_common::policy::key::KeyHash;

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
    fn prefix_cache_is_isolated_per_key_and_from_anonymous_clients() {
        let caller =
            |bits| Caller::with_key(KeyId::from_bits(bits), KeyRecord::new("a", KeyHash([0; 32]), 0));
        let salts = [Caller::default(), caller(1), caller(2), caller(0)].map(|caller| caller.cache_salt());
        assert_eq!(salts[0], 0);
        assert!(salts[1] != salts[2] && salts[1..].iter().all(|salt| *salt != 0));
    }
}
