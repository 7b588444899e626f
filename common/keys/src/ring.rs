//! The keys that an endpoint knows, and their usage as the cluster counts it.

use std::collections::BTreeMap;

use pomona_common::KeyId;
use pomona_common::policy::key::KeyRecord;
use pomona_common::policy::spending::{Account, Charged, Windows};

use crate::denied::Denied;
use crate::secret::{KeySecret, is_same};

#[derive(Debug, Clone, Default, PartialEq)]
pub struct KeyRing {
    pub keys: BTreeMap<KeyId, KeyRecord>,
    /// Usage reported by all endpoints.
    pub spent: BTreeMap<Account, Windows>,
    /// The latest batch of this endpoint that is in it.
    pub charged: Option<Charged>,
    /// Whether keys may be missing, as before a node's first session.
    pub is_partial: bool,
}

impl KeyRing {
    /// The record of a key that is good now.
    ///
    /// # Errors
    /// As [`Self::valid`], and [`Denied::Invalid`] for a wrong secret.
    pub fn open(&self, key: &KeySecret, now_s: u64) -> Result<&KeyRecord, Denied> {
        let record = self.valid(key.id(), now_s)?;
        let shown = key.hash();
        let is_present = is_same(&shown, &record.secret);
        let is_before =
            record.before.is_some_and(|(hash, until_s)| is_same(&shown, &hash) && now_s < until_s);
        if is_present || is_before { Ok(record) } else { Err(Denied::Invalid) }
    }

    /// The record of a key that has not expired. Checks no secret.
    ///
    /// # Errors
    /// [`Denied::KeysNotReceived`] for a key that a partial ring lacks, and otherwise [`Denied::Invalid`].
    pub fn valid(&self, id: KeyId, now_s: u64) -> Result<&KeyRecord, Denied> {
        if self.is_partial && !self.keys.contains_key(&id) {
            return Err(Denied::KeysNotReceived);
        }

        let is_current = |record: &&KeyRecord| record.expires_s.is_none_or(|end_s| now_s < end_s);
        self.keys.get(&id).filter(is_current).ok_or(Denied::Invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_valid_until_expiry_and_old_secret_during_grace() {
        let id = KeyId::from_bits(1);
        let [old, new, wrong] = [1, 2, 3].map(|secret| KeySecret::new(id, secret));
        let mut ring = KeyRing::default();
        assert_eq!(ring.open(&new, 0), Err(Denied::Invalid));
        let record = KeyRecord {
            before: Some((old.hash(), 100)),
            expires_s: Some(1000),
            ..KeyRecord::new("ci", new.hash(), 0)
        };
        ring.keys.insert(id, record);
        let opens = |key, now_s| ring.open(key, now_s).is_ok();
        assert!(opens(&new, 0) && opens(&new, 999) && !opens(&new, 1000));
        assert!(opens(&old, 99) && !opens(&old, 100));
        assert!(!opens(&wrong, 0));
        assert!(!opens(&KeySecret::new(KeyId::from_bits(2), 2), 0));
    }
}
