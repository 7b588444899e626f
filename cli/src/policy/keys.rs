//! API keys.

use std::io::IsTerminal;
use std::str::FromStr;

use anyhow::{Context, anyhow, bail, ensure};
use pomona_admin::attention::endings::key_argument;
use pomona_admin::invitation::INVITATION;
use pomona_admin::keys::{self as api, Key, NewKey, RotatedKey, Rotation, TermsChange};
use pomona_admin::unknown_name;
use pomona_admin::withdrawal::Withdrawal;
use pomona_clocks::wall_s;
use pomona_cluster_config::Config;
use pomona_common::policy::key::{KeyLimits, KeyTerms};
use pomona_common::{Class, KeyId, MachineRole, ModelName, limits};

use crate::arguments::keys::{KeyCommand, KeyOptions};
use crate::client::{admin, agreed};
use crate::cluster::job_losses;
use crate::cluster::revocation::warn_of_outdated_machines;
use crate::host::machine::Machine;
use crate::host::start::start_command;
use crate::terminal::format::{clock_time, counted, until};
use crate::terminal::tables;
use crate::terminal::unconfirmed::warn_of_unconfirmed;

/// Value that lifts a restriction.
const ANY: &str = "any";
const NO_KEY_LEFT: &str =
    "That was the last key: endpoints that require one admit no client until `pomona key create NAME`.";
const ABOUT_INVITATION: &str =
    "Your colleague pastes the block, from `sh` to `INVITATION`, into a terminal. It holds the key.";
const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;

pub(crate) fn run(config: &Config, command: &KeyCommand, json: bool) -> anyhow::Result<()> {
    match command {
        KeyCommand::Create { name, days, terms } => {
            let new = NewKey {
                name: name.clone(),
                ends_in_s: days.map(|days| seconds("--days", days, DAY_S)).transpose()?,
                terms: change(terms)?,
            };
            create(config, &new, json)?;
        }
        KeyCommand::List => {
            agreed::print(&admin::reply(config, &api::LIST, [], &())?, json, |keys| show(keys))
        }
        KeyCommand::Rotate { key, grace_hours } => {
            let grace_s = seconds("--grace-hours", *grace_hours, HOUR_S)?;
            let reply = admin::reply(config, &api::ROTATE, [&named(key)?], &Rotation { grace_s })?;
            agreed::print(&reply, json, |Withdrawal { outcome: key, .. }| {
                show_secret(&key.name, &key.secret, &rotation_note(key, grace_s));
                invite(config, key.id, &key.secret);
            });
            warn_of_unconfirmed(&reply.value.unconfirmed, "admit only the old secret");
            warn_of_outdated_machines(config);
        }
        KeyCommand::Change { key, days, terms } => {
            let ends_in_s = days.map(|days| seconds("--days", days, DAY_S)).transpose()?;
            let change = TermsChange { ends_in_s, ..change(terms)? };
            ensure!(
                change != TermsChange::default(),
                "nothing to change: give an option such as `--limit rpm=60`; see `pomona key change --help`"
            );
            let Withdrawal { outcome: changed, unconfirmed } =
                admin::call(config, &api::CHANGE, [&named(key)?], &change)?;
            tables::say(&format!("Changed the key `{key}`: see `pomona key list`."));
            if let Some(ends_s) = ends_in_s.and(changed.expires_s) {
                tables::say(&end(ends_s));
            }
            warn_of_missing(&changed.missing_models);
            warn_of_unconfirmed(&unconfirmed, "go by the old terms");
            warn_of_outdated_machines(config);
        }
        KeyCommand::Revoke { key, .. } => {
            let Withdrawal { outcome: removal, unconfirmed } =
                admin::call(config, &api::REVOKE, [&named(key)?], &())?;
            tables::say(&format!("Revoked the key `{key}`."));
            job_losses::report(&removal);
            warn_of_unconfirmed(&unconfirmed, "admit the key");
            warn_of_outdated_machines(config);
            if admin::get(config, &api::LIST).is_ok_and(|keys| keys.is_empty()) {
                tables::inform(NO_KEY_LEFT);
            }
        }
    }
    Ok(())
}

fn create(config: &Config, new: &NewKey, json: bool) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    ensure!(
        !machine.has_coordinator() || machine.serves_admin(),
        "cannot create a key: this machine's coordinator does not run. Start it with `{}`, and repeat this \
         command in another terminal",
        start_command(config)
    );
    let reply = admin::reply(config, &api::CREATE, [], new)?;
    agreed::print(&reply, json, |key| {
        show_secret(&new.name, &key.secret, "Keep it secret.");
        invite(config, key.record.id, &key.secret);
    });
    warn_of_missing(&reply.value.missing_models);
    Ok(())
}

fn warn_of_missing(models: &[ModelName]) {
    for model in models {
        tables::inform(&format!(
            "warning: the cluster has no model `{model}` yet: check the name with `pomona models`, or pull it"
        ));
    }
}

fn named(key: &str) -> anyhow::Result<&str> {
    ensure!(!key.is_empty(), "give a key's name or id: see `pomona key list`");
    Ok(key)
}

fn seconds(option: &str, count: f64, unit_s: u64) -> anyhow::Result<u64> {
    if !(0.0..=36_500.0).contains(&count) {
        bail!("{option} must be from 0 to 36500, not {count}");
    }
    Ok((count * unit_s as f64) as u64)
}

fn end(ends_s: u64) -> String {
    if ends_s <= wall_s() {
        return "The key has expired.".to_owned();
    }
    format!("The key expires {}, on {}.", until(ends_s), clock_time(ends_s))
}

/// Says when both secrets end. The previous one never outlasts the key.
fn rotation_note(key: &RotatedKey, grace_s: u64) -> String {
    let Some(ends_s) = key.expires_s else {
        return grace(grace_s);
    };

    let left_s = ends_s.saturating_sub(wall_s());
    let previous = if grace_s.min(limits::KEY_GRACE_MAX.as_secs()) > left_s {
        "The previous secret keeps working until the key expires.".to_owned()
    } else {
        grace(grace_s)
    };
    let argument = key_argument(key.id, &key.name);
    format!("{previous}\n{} `pomona key change {argument} --days DAYS` prolongs it.", end(ends_s))
}

/// Says how long the previous secret stays valid.
fn grace(grace_s: u64) -> String {
    let longest_s = limits::KEY_GRACE_MAX.as_secs();
    let time = match grace_s {
        0 => return "The previous secret no longer works.".to_owned(),
        _ if grace_s > longest_s => format!("{} days, the longest grace period", longest_s / DAY_S),
        _ if grace_s.is_multiple_of(HOUR_S) => counted(grace_s / HOUR_S, "hour"),
        _ => counted(grace_s.div_ceil(60), "minute"),
    };
    format!("The previous secret keeps working for {time}.")
}

/// The options as a request.
fn change(options: &KeyOptions) -> anyhow::Result<TermsChange> {
    let pools = MachineRole::ALL.map(|role| role.to_string());
    Ok(TermsChange {
        class: options.class.clone(),
        classes: scope(&options.classes, |text| Ok(Class::from_str(text)?))?,
        models: scope(&options.models, |text| Ok(ModelName::from_str(text)?))?,
        pools: scope(&options.pools, |text| {
            MachineRole::from_str(text).map_err(|_| anyhow!(unknown_name("pool", text, &pools)))
        })?,
        private: options.private,
        limits: options.limits.iter().map(|text| limit(text)).collect::<anyhow::Result<_>>()?,
        allow_missing_models: options.allow_missing_model,
        ends_in_s: None,
    })
}

fn limit(text: &str) -> anyhow::Result<(String, Option<u64>)> {
    let parsed = text.split_once('=').and_then(|(name, value)| match value {
        "none" => Some((name.to_owned(), None)),
        number => Some((name.to_owned(), Some(number.parse().ok()?))),
    });
    parsed.with_context(|| format!("`{text}` is not NAME=NUMBER or NAME=none, such as tokens_per_day=100000"))
}

/// Parses a repeated option: `None` if it is absent, and an empty list for `any`.
fn scope<T>(texts: &[String], parse: impl Fn(&str) -> anyhow::Result<T>) -> anyhow::Result<Option<Vec<T>>> {
    if texts.iter().any(|text| text == ANY) {
        return Ok(Some(Vec::new()));
    }
    let items: anyhow::Result<Vec<T>> = texts.iter().map(|text| parse(text)).collect();
    Ok(Some(items?).filter(|items| !items.is_empty()))
}

fn show_secret(name: &str, secret: &str, note: &str) {
    tables::say(&format!(
        "The key `{name}`, shown only once:\n\n  {secret}\n\nClients send it as `Authorization: Bearer KEY` or `x-api-key: KEY`; \
         `pomona chat` and `pomona accept` read it from POMONA_API_KEY.\n{note}"
    ));
}

/// Prints a key's invitation on a terminal. The key exists and is shown, so a failure only warns.
fn invite(config: &Config, key: KeyId, secret: &str) {
    if !std::io::stdout().is_terminal() {
        return;
    }
    match admin::call(config, &INVITATION, [&key], &()) {
        Ok(invitation) => {
            let block = invitation.with_secret(secret);
            tables::say(&format!(
                "\nTo invite a colleague, send this block:\n\n{block}\n\n{ABOUT_INVITATION}"
            ));
            invitation.notes.iter().for_each(|note| tables::say(note));
        }
        Err(error) => tables::inform(&format!("This key comes without an invitation: {error:#}")),
    }
}

fn show(keys: &[Key]) {
    if keys.is_empty() {
        tables::say("There are no keys; create one with `pomona key create NAME`.");
        return;
    }
    let rows = keys.iter().map(|key| {
        let expires = match (key.expires_s, key.grace_until_s) {
            (Some(at_s), _) => until(at_s),
            (None, Some(at_s)) => format!("never; previous secret {}", until(at_s)),
            (None, None) => "never".to_owned(),
        };
        let day = key.spent.day;
        vec![
            key.name.clone(),
            scope_text(&key.terms),
            limits_text(&key.terms),
            format!("{}, {} tokens", counted(day.requests, "request"), day.tokens),
            expires,
        ]
    });
    tables::table(&["KEY", "SCOPE", "LIMITS", "TODAY", "EXPIRES"], rows.collect());
}

fn scope_text(terms: &KeyTerms) -> String {
    let pools = joined(terms.pools.named(), " or ");
    let parts = [
        terms.class.map(|class| format!("always {class}")),
        joined(&terms.classes, " or "),
        joined(&terms.models, " or "),
        pools.map(|pools| format!("on {pools}")),
        terms.private.then(|| "private".to_owned()),
    ];
    joined(parts.into_iter().flatten(), ", ").unwrap_or_else(|| "everything".to_owned())
}

fn limits_text(terms: &KeyTerms) -> String {
    let of_models = terms.of_models.iter().map(|(model, limits)| (format!("{model}:"), *limits));
    let all = std::iter::once((String::new(), terms.limits)).chain(of_models);
    let texts = all.flat_map(|(prefix, limits): (String, KeyLimits)| {
        let named = [
            ("concurrency", limits.concurrency.map(u64::from)),
            ("requests_per_minute", limits.requests_per_minute.map(u64::from)),
            ("tokens_per_minute", limits.tokens_per_minute),
            ("tokens_per_day", limits.tokens_per_day),
        ];
        named.map(|(name, limit)| Some(format!("{prefix}{name}={}", limit?)))
    });
    joined(texts.flatten(), ", ").unwrap_or_else(|| "none".to_owned())
}

fn joined(items: impl IntoIterator<Item = impl std::fmt::Display>, separator: &str) -> Option<String> {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    (!texts.is_empty()).then(|| texts.join(separator))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(limits: &[&str], pools: &[&str]) -> KeyOptions {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        KeyOptions { limits: owned(limits), pools: owned(pools), ..KeyOptions::default() }
    }

    #[test]
    fn options_become_a_change_of_terms() -> anyhow::Result<()> {
        assert_eq!(change(&options(&[], &[]))?, TermsChange::default());
        let limits = change(&options(&["rpm=5", "org/a:tokens_per_day=none"], &[]))?.limits;
        assert_eq!(serde_json::json!(limits), serde_json::json!({ "rpm": 5, "org/a:tokens_per_day": null }));
        for wrong in ["rpm", "rpm=many", "rpm=-1"] {
            assert!(change(&options(&[wrong], &[])).is_err(), "{wrong}");
        }
        Ok(())
    }

    #[test]
    fn a_misspelt_pool_is_refused_with_the_nearest_name() {
        let why = change(&options(&[], &["laptop", "rak"])).unwrap_err();
        assert_eq!(why.to_string(), "no pool is named `rak`: did you mean `rack`?");
    }

    #[test]
    fn a_rotation_names_the_grace_period_that_applies() {
        for (grace_s, text) in [
            (0, "no longer works."),
            (HOUR_S, "for 1 hour."),
            (5400, "for 90 minutes."),
            (99 * DAY_S, "for 30 days, the longest grace period."),
        ] {
            assert!(grace(grace_s).ends_with(text), "{}", grace(grace_s));
        }
    }

    #[test]
    fn a_rotation_names_the_keys_end_if_it_has_one() {
        let note = |left_s: Option<u64>| {
            let expires_s = left_s.map(|left_s| wall_s() + left_s);
            let key =
                RotatedKey { id: KeyId::from_bits(1), name: "ci".into(), secret: String::new(), expires_s };
            rotation_note(&key, DAY_S)
        };

        assert_eq!(note(None), grace(DAY_S));
        let (soon, late) = (note(Some(11 * HOUR_S + 1800)), note(Some(60 * DAY_S + HOUR_S)));
        assert!(soon.contains("until the key expires.\nThe key expires in 11 h, on "), "{soon}");
        assert!(late.contains("for 24 hours.\nThe key expires in 60 days, on "), "{late}");
    }

    #[test]
    fn times_are_bounded() {
        assert_eq!(seconds("--days", 1.5, HOUR_S).ok(), Some(5400));
        for wrong in [-1.0, f64::NAN, f64::INFINITY, 1e9] {
            assert!(seconds("--days", wrong, HOUR_S).is_err(), "{wrong}");
        }
    }
}
