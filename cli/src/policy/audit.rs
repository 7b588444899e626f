//! Hash-chained logs: changes to the cluster, and requests to clouds.

use anyhow::bail;
use pomona_admin::Endpoint;
use pomona_admin::audit::{CHANGES, SPILLS};
use pomona_cluster_config::Config;
use pomona_decide::audit::{AuditEntry, AuditHash, verify};

use crate::client::admin;
use crate::terminal::{format, tables};

pub(crate) fn changes(config: &Config, last: usize, noted: Option<&str>, json: bool) -> anyhow::Result<()> {
    run(config, (&CHANGES, "Nothing was changed yet."), last, noted, json)
}

pub(crate) fn spills(config: &Config, last: usize, noted: Option<&str>, json: bool) -> anyhow::Result<()> {
    run(config, (&SPILLS, "No request has gone to a cloud yet."), last, noted, json)
}

/// Shows a log, or the message `empty`. Fails when its hash chain is broken or lacks the `noted` hash.
fn run(
    config: &Config,
    (log, empty): (&Endpoint<(), Vec<AuditEntry>>, &str),
    last: usize,
    noted: Option<&str>,
    json: bool,
) -> anyhow::Result<()> {
    let noted = noted.map(parse_noted).transpose()?;
    let entries = admin::get(config, log)?;
    let shown = &entries[entries.len().saturating_sub(last)..];
    if json {
        tables::print_json(&shown);
    } else {
        show(shown, empty);
    }
    check(&entries, noted)?;
    for (last, next) in gaps(&entries).filter(|_| !json) {
        tables::say(&format!(
            "Entries {} to {} are missing on this coordinator. Run the command on another one to see them.",
            last + 1,
            next - 1
        ));
    }
    if let (Some(last), false) = (entries.last(), json) {
        tables::say(&format!(
            "The hash chain is intact from entry {} to {}. Keep this line to verify the log later with --noted:\n{}:{}",
            entries[0].number, last.number, last.number, last.hash
        ));
    }
    Ok(())
}

/// Numbers between which entries are missing.
fn gaps(entries: &[AuditEntry]) -> impl Iterator<Item = (u64, u64)> {
    let pairs = entries.windows(2).map(|pair| (pair[0].number, pair[1].number));
    pairs.filter(|(last, next)| *next > last + 1)
}

fn parse_noted(text: &str) -> anyhow::Result<(u64, AuditHash)> {
    let parts = text.split_once(':');
    let parsed = parts.and_then(|(number, hash)| Some((number.parse().ok()?, hash.parse().ok()?)));
    match parsed {
        Some(noted) => Ok(noted),
        None => {
            bail!("invalid --noted `{text}`: give NUMBER:HASH, the last line of an earlier `pomona audit`")
        }
    }
}

fn check(entries: &[AuditEntry], noted: Option<(u64, AuditHash)>) -> anyhow::Result<()> {
    // A coordinator that was off for long has gaps: each run of entries is checked by itself.
    let runs = entries.chunk_by(|one, next| next.number <= one.number + 1);
    for run in runs {
        // The hash before a run is known only for the log's very first entry.
        let before = run.first().filter(|first| first.number == 1);
        if let Err(number) = verify(before.map(|_| AuditHash::default()), run) {
            bail!(
                "the log is broken at entry {number}: its hash does not match the entries before it; compare it with the log on another coordinator"
            );
        }
    }
    let Some((number, hash)) = noted else {
        return Ok(());
    };
    match entries.iter().find(|entry| entry.number == number) {
        Some(entry) if entry.hash == hash => Ok(()),
        Some(_) => bail!(
            "the hash of entry {number} differs from the noted one: the log was altered; compare it with the log on another coordinator"
        ),
        None => bail!(
            "entry {number} is not in this coordinator's log: check the number, or run the command on another coordinator"
        ),
    }
}

fn show(entries: &[AuditEntry], empty: &str) {
    if entries.is_empty() {
        tables::say(empty);
        return;
    }
    let rows = entries.iter().map(|entry| {
        let record = &entry.record;
        vec![
            entry.number.to_string(),
            format!("{} ago", format::ago(record.at_s)),
            record.by.clone(),
            record.action.clone(),
            record.subject.clone(),
            record.detail.clone(),
        ]
    });
    tables::table(&["#", "WHEN", "WHO", "ACTION", "SUBJECT", "DETAIL"], rows.collect());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_altered_or_replaced_log_fails_verification() -> anyhow::Result<()> {
        let entry =
            |hash: AuditHash| AuditEntry { number: 7, record: pomona_decide::AuditRecord::default(), hash };
        let (one, other) = (AuditHash([1; 32]), AuditHash([2; 32]));
        assert!(check(&[entry(one)], None).is_ok());
        assert!(check(&[entry(one), entry(one)], None).is_err());
        let later = AuditEntry { number: 9, ..entry(other) };
        let missing = [entry(one), later];
        assert!(check(&missing, None).is_ok());
        assert_eq!(gaps(&missing).collect::<Vec<_>>(), [(7, 9)]);
        let noted = parse_noted(&format!("7:{one}"))?;
        assert!(check(&[entry(one)], Some(noted)).is_ok());
        assert!(check(&[entry(other)], Some(noted)).is_err());
        assert!(check(&[], Some(noted)).is_err());
        for bad in ["", "7", "7:abc", "x:y"] {
            assert!(parse_noted(bad).is_err(), "{bad}");
        }
        Ok(())
    }
}
