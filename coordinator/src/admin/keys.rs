//! API keys: creation, terms, rotation and revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pomona_admin::attention::endings::key_argument;
use pomona_admin::batches::Removal;
use pomona_admin::keys::{
    self as api, ChangedKey, CreatedKey, Key, KeyUse, NewKey, RotatedKey, Rotation, TermsChange,
};
use pomona_admin::withdrawal::Withdrawal;
use pomona_admin::{Changed, ErrorCode, misspelling_of, unknown_name};
use pomona_clocks::{settled_s, wall_s};
use pomona_common::Aliases;
use pomona_common::policy::key::{KeyRecord, KeyTerms};
use pomona_common::policy::spending::{Account, Windows};
use pomona_common::{BatchOwner, KeyId, ModelName, Pools, limits};
use pomona_decide::{ClusterState, Command};
use pomona_keys::KeySecret;
use pomona_ledger::{Fact, Ledger};

use super::batches::remove_owner;
use super::{
    Admin, AdminCaller, AdminError, Routes, bad_request, conflict, current, not_found, unavailable,
    withdrawal, write,
};
use crate::random;

/// Expired keys that go at the limit: room for creations that run at the same time.
const REVOKED_AT_ONCE: usize = 16;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::LIST, list)
        .add(&api::CREATE, create)
        .add(&api::CHANGE, change)
        .add(&api::REVOKE, revoke)
        .add(&api::ROTATE, rotate)
        .add(&api::FORMER, former)
}

async fn former(admin: AdminCaller, []: [String; 0], (): ()) -> Result<BTreeMap<KeyId, String>, AdminError> {
    let facts = admin.peers.ledger().call(Ledger::facts).await.map_err(unavailable)?;
    let state = admin.backend.replica.known();
    let names = facts.into_iter().filter_map(|fact| match fact {
        Fact::Key { id, name } if !state.keys.keys.contains_key(&id) => Some((id, name)),
        _ => None,
    });
    Ok(names.collect())
}

fn apply(change: TermsChange, terms: &mut KeyTerms) -> Result<(), String> {
    match change.class.as_deref() {
        None => {}
        Some("any") => terms.class = None,
        Some(class) => {
            let class = class.parse().map_err(|unknown| format!("{unknown}"))?;
            terms.class = Some(class);
        }
    }
    if let Some(classes) = change.classes {
        terms.classes = classes.into_iter().collect();
    }
    if let Some(models) = change.models {
        terms.models = models.into_iter().collect();
    }
    if let Some(pools) = change.pools {
        terms.pools = Pools::only(pools);
    }
    terms.private = change.private.unwrap_or(terms.private);
    for (name, limit) in change.limits {
        terms.set_limit(&name, limit)?;
    }
    Ok(())
}

/// Applies a change, and returns the newly named models that the catalogue lacks. A misspelt one is refused; any
/// other may be pulled later.
fn apply_checked(
    change: TermsChange,
    terms: &mut KeyTerms,
    catalogue: &[&str],
    aliases: &Aliases,
) -> Result<Vec<ModelName>, String> {
    let named = |terms: &KeyTerms| -> BTreeSet<ModelName> {
        terms.models.iter().chain(terms.of_models.keys()).cloned().collect()
    };
    let (before, allows_missing) = (named(terms), change.allow_missing_models);
    apply(change, terms)?;
    let mut missing = Vec::from_iter(named(terms));
    missing.retain(|model| !before.contains(model) && !catalogue.contains(&model.as_str()));
    // A limit counts under the model's own name, so an alias serves only to allow a model.
    missing.retain(|model| aliases.named(model.as_str()).is_none() || terms.of_models.contains_key(model));
    let misspelt = missing.iter().find_map(|model| Some((model, misspelling_of(model.as_str(), catalogue)?)));
    match misspelt {
        Some((model, near)) if !allows_missing => Err(format!(
            "{} For a model that you will pull later, add --allow-missing-model",
            unknown_name("model", model.as_str(), [near])
        )),
        _ => Ok(missing),
    }
}

fn model_names(state: &ClusterState) -> Vec<&str> {
    state.catalogue.keys().map(ModelName::as_str).collect()
}

async fn create(admin: AdminCaller, []: [String; 0], new: NewKey) -> Result<CreatedKey, AdminError> {
    let state = current(&admin).await?;
    let namesake = state.keys.keys.iter().find(|(_, other)| other.name == new.name);
    if let Some(how) = namesake.and_then(|(id, other)| how_to_prolong(*id, other, wall_s())) {
        let name = &new.name;
        return Err(conflict(format!("an expired key is called `{name}`: {how}, or take another name")));
    }

    let ends_in_s = new.ends_in_s.or(new.terms.ends_in_s);
    let mut terms = KeyTerms::default();
    let missing_models =
        apply_checked(new.terms, &mut terms, &model_names(&state), &state.aliases.in_force())
            .map_err(bad_request)?;
    let id = KeyId::from_bits(random().map_err(unavailable)?);
    let secret = KeySecret::new(id, random().map_err(unavailable)?);
    let now_s = wall_s();
    let record = KeyRecord {
        expires_s: ends_in_s.map(|life_s| now_s.saturating_add(life_s)),
        terms,
        ..KeyRecord::new(&new.name, secret.hash(), now_s)
    };
    let command = Command::MakeKey { id, record: Box::new(record.clone()) };
    if namesake.is_none() {
        make_room(&admin, &state).await;
    }
    write_secret(&admin, command, &secret).await?;
    Ok(CreatedKey {
        record: shown(id, &record, &BTreeMap::new(), now_s),
        secret: secret.to_string(),
        missing_models,
    })
}

/// `None` unless the key has expired.
fn how_to_prolong(id: KeyId, record: &KeyRecord, now_s: u64) -> Option<String> {
    let has_expired = record.expires_s.is_some_and(|end_s| end_s <= now_s);
    let key = key_argument(id, &record.name);
    has_expired.then(|| format!("prolong it with `pomona key change {key} --days 90`"))
}

/// Revokes expired keys at the limit. If none goes, the refusal of the new key says what to do.
async fn make_room(admin: &AdminCaller, state: &ClusterState) {
    for id in keys_to_revoke(state, settled_s()) {
        // A conflict means that another creation has revoked it.
        let revoked = write(admin, Command::RevokeKey(id)).await;
        if revoked.is_err_and(|error| error.code != ErrorCode::Conflict) {
            return;
        }
    }
}

/// The keys that expired first, once the limit is reached. Those with batch files or jobs stay, which would go with them.
fn keys_to_revoke(state: &ClusterState, now_s: u64) -> Vec<KeyId> {
    let keys = &state.keys.keys;
    if keys.len() < limits::KEYS {
        return Vec::new();
    }
    let ends = keys.iter().filter_map(|(id, key)| Some((key.expires_s?, *id)));
    let expired: BTreeSet<_> = ends.filter(|(end_s, _)| *end_s <= now_s).collect();
    let ids = expired.into_iter().map(|(_, id)| id);
    ids.filter(|id| !state.batches.has_owner(BatchOwner::Key(*id))).take(REVOKED_AT_ONCE).collect()
}

async fn rotate(
    admin: AdminCaller,
    [key]: [String; 1],
    rotation: Rotation,
) -> Result<Withdrawal<RotatedKey>, AdminError> {
    let (state, id) = find(&admin, &key).await?;
    let secret = KeySecret::new(id, random().map_err(unavailable)?);
    let now_s = wall_s();
    let command = Command::RotateKey {
        id,
        secret: secret.hash(),
        grace_until_s: now_s.saturating_add(rotation.grace_s),
        now_s,
    };
    let record = &state.keys.keys[&id];
    if let Some(how) = how_to_prolong(id, record, now_s) {
        return Err(conflict(format!("this key has expired: first {how}")));
    }
    write_secret(&admin, command, &secret).await?;
    let rotated =
        RotatedKey { id, name: record.name.clone(), secret: secret.to_string(), expires_s: record.expires_s };
    Ok(withdrawal::of_key(&admin, &state, rotated).await)
}

async fn change(
    admin: AdminCaller,
    [key]: [String; 1],
    change: TermsChange,
) -> Result<Withdrawal<ChangedKey>, AdminError> {
    let (state, id) = find(&admin, &key).await?;
    let record = &state.keys.keys[&id];
    let ends_s = change.ends_in_s.map(|life_s| wall_s().saturating_add(life_s));
    let mut terms = Box::new(record.terms.clone());
    let missing_models = apply_checked(change, &mut terms, &model_names(&state), &state.aliases.in_force())
        .map_err(bad_request)?;

    let command = match ends_s {
        Some(expires_s) => Command::ProlongKey { id, terms, expires_s },
        None => Command::ChangeKey { id, terms },
    };
    let Changed { changed } = write(&admin, command).await?;
    let changed = ChangedKey { changed, expires_s: ends_s.or(record.expires_s), missing_models };
    Ok(withdrawal::of_key(&admin, &state, changed).await)
}

async fn revoke(admin: AdminCaller, [key]: [String; 1], (): ()) -> Result<Withdrawal<Removal>, AdminError> {
    let (state, id) = find(&admin, &key).await?;
    let removal = remove_owner(&admin, BatchOwner::Key(id), Command::RevokeKey(id)).await?;
    Ok(withdrawal::of_key(&admin, &state, removal).await)
}

async fn list(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Vec<Key>, AdminError> {
    let state = current(&admin).await?;
    let (keys, now_s) = (state.keys.keys.iter(), wall_s());
    Ok(keys.map(|(id, record)| shown(*id, record, &state.keys.spent, now_s)).collect())
}

fn shown(id: KeyId, record: &KeyRecord, spent: &BTreeMap<Account, Windows>, now_s: u64) -> Key {
    let of_all = Account { key: id, model: None };
    let spent = spent.get(&of_all).copied().unwrap_or_default();
    let grace_until_s = record.before.map(|(_, until_s)| until_s);
    Key {
        id,
        name: record.name.clone(),
        made_s: record.made_s,
        expires_s: record.expires_s,
        grace_until_s: grace_until_s.filter(|until_s| *until_s > now_s),
        terms: record.terms.clone(),
        spent: KeyUse { minute: spent.minute(now_s), day: spent.day(now_s) },
    }
}

/// Commits a new secret. A write that timed out may still succeed, so its error has the secret.
async fn write_secret(
    admin: &AdminCaller,
    command: Command,
    secret: &KeySecret,
) -> Result<Changed, AdminError> {
    write(admin, command).await.map_err(|error| match error.code {
        ErrorCode::Unavailable | ErrorCode::NoQuorum => {
            AdminError::new(error.code, format!("{error}. If it was done, this is the key: {secret}"))
        }
        _ => error,
    })
}

pub(super) async fn find(admin: &Admin, text: &str) -> Result<(Arc<ClusterState>, KeyId), AdminError> {
    let state = current(admin).await?;
    let names = state.keys.keys.values().map(|record| &record.name);
    let unknown = || not_found(format!("{} (see `pomona key list`)", unknown_name("key", text, names)));
    let id = state.keys.find(text).ok_or_else(unknown)?;
    Ok((state, id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pomona_common::{BlobDigest, BlobRef, FileId};
    use pomona_decide::{FilePurpose, FileRecord};

    #[test]
    fn the_first_expired_keys_give_way_at_the_limit() {
        let id = |nth: usize| KeyId::from_bits(nth as _);
        let secret = KeySecret::new(id(0), 0);
        let mut state = ClusterState::default();
        for nth in 0..limits::KEYS {
            assert!(keys_to_revoke(&state, u64::MAX).is_empty());
            let record = KeyRecord {
                expires_s: (nth > 0).then_some((limits::KEYS - nth) as u64),
                ..KeyRecord::new("k", secret.hash(), 0)
            };
            state.keys.keys.insert(id(nth), record);
        }
        assert!(keys_to_revoke(&state, 0).is_empty());
        assert_eq!(keys_to_revoke(&state, 2), [1, 2].map(|nth| id(limits::KEYS - nth)));
        assert_eq!(keys_to_revoke(&state, u64::MAX).len(), REVOKED_AT_ONCE);
    }

    #[test]
    fn patch_keeps_absent_fields_and_clears_empty_ones() -> Result<(), String> {
        let parse = |text: &str| serde_json::from_str::<TermsChange>(text).map_err(|error| error.to_string());
        let mut terms = KeyTerms::default();
        let first = r#"{"class":"batch","models":["org/a"],"pools":["rack"],"private":true,
            "limits":{"rpm":5,"org/a:tokens_per_day":100}}"#;
        apply(parse(first)?, &mut terms)?;
        assert_eq!(terms.problem(), None);
        assert_eq!((terms.class, terms.private), (Some(pomona_common::Class::Batch), true));
        assert_eq!(terms.limits.requests_per_minute, Some(5));
        let before = terms.clone();
        apply(parse("{}")?, &mut terms)?;
        assert_eq!(terms, before);
        let lift = r#"{"class":"any","models":[],"pools":[],"private":false,
            "limits":{"requests_per_minute":null,"org/a:tokens_per_day":null}}"#;
        apply(parse(lift)?, &mut terms)?;
        assert_eq!(terms, KeyTerms::default());
        for wrong in [r#"{"class":"fast"}"#, r#"{"limits":{"speed":1}}"#, r#"{"limits":{"a b:rpm":1}}"#] {
            assert!(apply(parse(wrong)?, &mut terms).is_err(), "{wrong}");
        }
        Ok(())
    }

    #[test]
    fn misspelt_model_is_rejected_and_unknown_one_is_reported() {
        let catalogue = ["tiny", "org/qwen3-8b"];
        let run = |terms: &mut KeyTerms, change: &str| {
            let missing =
                apply_checked(serde_json::from_str(change).unwrap(), terms, &catalogue, &Aliases::default());
            missing.map(|models| models.iter().map(ToString::to_string).collect::<Vec<_>>())
        };
        for (change, near) in [
            (r#"{"models":["tniy"]}"#, "tiny"),
            (r#"{"models":["tiny","Tiny"]}"#, "tiny"),
            (r#"{"models":["qwen3-8b"]}"#, "org/qwen3-8b"),
            (r#"{"limits":{"tinyy:rpm":5}}"#, "tiny"),
        ] {
            let why = run(&mut KeyTerms::default(), change).unwrap_err();
            assert!(why.contains(&format!("did you mean `{near}`?")), "{why}");
        }
        let mut terms = KeyTerms::default();
        assert_eq!(run(&mut terms, r#"{"models":["tiny","gemma"]}"#).unwrap(), ["gemma"]);
        let forced = r#"{"models":["tinyy"],"allow_missing_models":true}"#;
        assert_eq!(run(&mut terms, forced).unwrap(), ["tinyy"]);
        let sibling = r#"{"models":["org/qwen3-4b"]}"#;
        assert_eq!(run(&mut terms, sibling).unwrap(), ["org/qwen3-4b"]);
        assert!(run(&mut terms, r#"{"limits":{"org/qwen3-4b:rpm":5}}"#).unwrap().is_empty());
    }

    #[test]
    fn an_expired_key_does_not_give_way_while_it_has_batch_results() {
        let id = |nth: usize| KeyId::from_bits(nth as _);
        let secret = KeySecret::new(id(0), 0);
        let mut state = ClusterState::default();
        for nth in 0..limits::KEYS {
            let expires_s = (nth == 0).then_some(1);
            state.keys.keys.insert(id(nth), KeyRecord { expires_s, ..KeyRecord::new("k", secret.hash(), 0) });
        }
        let results = FileRecord {
            number: 1,
            owner: BatchOwner::Key(id(0)),
            name: "output.jsonl".into(),
            purpose: FilePurpose::BatchOutput,
            blob: BlobRef { digest: BlobDigest([7; 32]), bytes: 9 },
            created_s: 0,
            expires_s: 1000,
        };

        state.batches.files.insert(FileId::from_bits(1), results);
        assert!(keys_to_revoke(&state, 2).is_empty());

        state.batches.files.clear();
        assert_eq!(keys_to_revoke(&state, 2), [id(0)]);
    }
}
