mod compaction;
mod senders;

use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::{KeyId, MachineRole, NodeId};
use pomona_journal::{Bounds, Journal, Page, read_after};
use proptest::prelude::*;
use serde_json::json;

use super::*;

const NODE: NodeId = NodeId::from_bits(7);
/// 2026-12-01, in seconds since 1970.
const DECEMBER_S: u64 = 1_796_083_200;

fn record(at_s: u64, tokens: u64) -> serde_json::Value {
    json!({
        "at_ms": at_s * 1000, "model": "m", "class": "batch", "outcome": "finished",
        "answers": [{ "prompt_tokens": 1, "completion_tokens": tokens, "node": NODE }],
    })
}

fn write(endpoint: &Path, files: usize, record: &serde_json::Value) {
    let mut journal = Journal::open(endpoint, Bounds { file_bytes: 400, files }).unwrap();
    journal.add(&record.to_string(), false).unwrap();
}

fn gather(ledger: &Ledger, endpoint: &Path) {
    let source = Source { origin: Origin::Node(NODE), name: "mini".into(), knows_keys: false };
    let page = read_after(endpoint, &ledger.usage_cursor(source.origin)).unwrap();
    ledger.add_usage(&source, page).unwrap();
}

fn copy(from: &Ledger, to: &Ledger) {
    let peer = Origin::Coordinator(1);
    to.add_pages(peer, from.read_after(&to.cursors(peer)).unwrap()).unwrap();
}

fn open(folder: PathBuf) -> Ledger {
    Ledger::new(1, folder.clone(), folder.with_extension("own"))
}

fn december(ledger: &Ledger) -> Summary {
    let month = "2026-12".parse().unwrap();
    ledger.summary(month, Vec::new(), [].into(), 2 * DECEMBER_S).unwrap()
}

#[test]
fn records_of_a_batch_count_once_when_two_leaders_add_them() {
    let root = tempfile::tempdir().unwrap();
    let [old, new] = ["a", "b"].map(|name| open(root.path().join(name)));
    let lines = [1, 10, 100].map(|tokens| record(DECEMBER_S, tokens).to_string());
    old.add_records(lines[..2].to_vec(), None).unwrap();
    new.add_records(lines.to_vec(), None).unwrap();
    new.add_records(lines.to_vec(), None).unwrap();
    copy(&old, &new);
    copy(&new, &old);
    for ledger in [old, new] {
        let total = december(&ledger).total;
        assert_eq!((total.requests, total.tokens.completion), (3, 111));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn records_count_exactly_once_despite_loss(events in prop::collection::vec((0..9, 0..2usize), 0..60)) {
        let root = tempfile::tempdir().unwrap();
        let (endpoint, folders) = (root.path().join("usage"), ["a", "b"].map(|name| root.path().join(name)));
        let mut ledgers = folders.clone().map(open);
        let mut written = 0;
        for (event, at) in events {
            match event {
                0 => gather(&ledgers[at], &endpoint),
                1 => copy(&ledgers[1 - at], &ledgers[at]),
                2 => {
                    let _ = fs::remove_dir_all(folders[at].join("cursors"));
                    ledgers[at] = open(folders[at].clone());
                }
                3 => {
                    gather(&ledgers[at], &endpoint);
                    let _ = fs::remove_dir_all(&endpoint);
                }
                4 => {
                    copy(&ledgers[at], &ledgers[1 - at]);
                    fs::remove_dir_all(&folders[at]).unwrap();
                    ledgers[at] = open(folders[at].clone());
                }
                _ => {
                    written += 1;
                    write(&endpoint, 100, &record(DECEMBER_S, written));
                }
            }
        }
        gather(&ledgers[0], &endpoint);
        copy(&ledgers[1], &ledgers[0]);
        let Summary { total, senders, .. } = december(&ledgers[0]);
        let senders: Vec<_> = senders.into_iter().map(|row| (row.name, row.requests)).collect();
        prop_assert_eq!(senders, Vec::from_iter((written > 0).then(|| (NODE.short(), written))));
        prop_assert_eq!((total.requests, total.tokens.completion), (written, (1..=written).sum()));
    }
}

#[test]
fn monthly_totals_use_only_that_months_measured_values() {
    let root = tempfile::tempdir().unwrap();
    let (endpoint, ledger) = (root.path().join("usage"), open(root.path().join("ledger")));
    let end_s = DECEMBER_S + 31 * 86_400;
    for at_s in [DECEMBER_S - 1, DECEMBER_S, DECEMBER_S + 59, end_s - 1, end_s] {
        let mut late = record(at_s, 10);
        late["missed"] = json!(["ttft"]);
        late["answers"][0]["joules"] = 5.into();
        late["answers"][0]["power_source"] = "scripted".into();
        write(&endpoint, 100, &late);
    }
    let mut forged = record(DECEMBER_S, 999);
    forged["key"] = json!(KeyId::from_bits(1));
    write(&endpoint, 100, &forged);
    gather(&ledger, &endpoint);
    ledger
        .add_facts(&[
            Fact::Joined { id: NODE, name: "mini".into(), role: MachineRole::Rented, at_s: 0 },
            Fact::Left { id: NODE, name: "mini".into(), at_s: DECEMBER_S + 7200 },
        ])
        .unwrap();
    let Summary { total, machines, .. } = december(&ledger);
    assert_eq!((total.requests, total.tokens.completion, total.missed_minutes), (3, 30, 2));
    assert_eq!([total.joules, total.ttft_p50_ms, total.engine_ms], [None; 3]);
    assert_eq!((machines[0].totals.name.as_str(), machines[0].member_s), ("mini", 7200));
}

#[test]
fn records_deleted_before_collection_are_reported() {
    let root = tempfile::tempdir().unwrap();
    let (endpoint, ledger) = (root.path().join("usage"), open(root.path().join("ledger")));
    for tokens in [0..1, 1..20] {
        assert!(december(&ledger).incomplete.is_empty());
        tokens.for_each(|tokens| write(&endpoint, 2, &record(DECEMBER_S, tokens)));
        gather(&ledger, &endpoint);
    }
    assert_eq!(december(&ledger).incomplete, ["mini deleted unread records"]);
}

#[test]
fn peer_syncs_a_multi_page_backlog() {
    let root = tempfile::tempdir().unwrap();
    let [ledger, peer] = ["a", "b"].map(|name| open(root.path().join(name)));
    let mut journal =
        Journal::open(&root.path().join("a.own"), Bounds { file_bytes: 300_000, files: 9 }).unwrap();
    for tokens in 0..8000 {
        journal.add(&record(DECEMBER_S, tokens).to_string(), false).unwrap();
    }
    for is_complete in [false, false, true] {
        copy(&ledger, &peer);
        assert_eq!(december(&peer).total.requests == 8000, is_complete);
    }
}

#[test]
fn full_ledger_rejects_writes_and_still_serves_peers() {
    let folder = tempfile::tempdir().unwrap();
    let [mut full, peer] = ["full", "peer"].map(|name| open(folder.path().join(name)));
    let endpoint = folder.path().join("full.own");
    write(&endpoint, 9, &record(DECEMBER_S, 5));
    full.add_own_usage().unwrap();
    full.set_clock(DECEMBER_S);
    full.max_bytes = 100;
    write(&endpoint, 9, &record(DECEMBER_S, 7));
    assert!(full.add_own_usage().unwrap_err().to_string().contains("is full"));
    assert!(full.read_after(&Cursors::new()).unwrap()[0].1.is_behind);
    assert!(peer.read_after(&Cursors::new()).unwrap().is_empty());
    copy(&full, &peer);
    assert_eq!(december(&peer).total.tokens.completion, 5);
}

#[test]
fn a_report_says_that_a_full_ledger_has_refused_a_jobs_records() {
    let folder = tempfile::tempdir().unwrap();
    let mut ledger = open(folder.path().join("ledger"));
    ledger.set_clock(DECEMBER_S);
    ledger.add_records(vec![record(DECEMBER_S, 5).to_string()], None).unwrap();
    assert!(ledger.full_folder().is_none() && december(&ledger).incomplete.is_empty());

    ledger.max_bytes = 100;
    assert!(ledger.add_records(vec![record(DECEMBER_S, 7).to_string()], None).is_err());
    assert!(ledger.full_folder().is_some());
    assert!(december(&ledger).incomplete.contains(&"the ledger is full".to_owned()));

    ledger.max_bytes = 1000;
    assert_eq!(december(&ledger).incomplete, ["a full ledger refused records of batch jobs"]);
    assert!(ledger.full_folder().is_none());
}

#[test]
fn keys_with_the_same_name_stay_distinct() {
    let ids = [1 << 124, 2 << 124].map(KeyId::from_bits);
    let facts = ids.map(|id| Fact::Key { id, name: "ci".into() });
    let mut builder = SummaryBuilder::new(Month::of(DECEMBER_S), facts.into(), [].into());
    for id in ids {
        let mut line = record(DECEMBER_S, 1);
        line["key"] = json!(id);
        builder.add(&serde_json::from_value(line).unwrap());
    }
    let keys = builder.finish(DECEMBER_S).keys;
    assert_eq!([&keys[0].name, &keys[1].name], ["ci (10000000)", "ci (20000000)"]);
}

#[test]
fn unwritten_records_are_reported_once_in_their_month_by_every_ledger() {
    let root = tempfile::tempdir().unwrap();
    let [ledger, peer] = ["a", "b"].map(|name| open(root.path().join(name)));
    let source = Source { origin: Origin::Node(NODE), name: "mini".into(), knows_keys: true };
    for so_far in [40, 90, 90] {
        let page = Page {
            losses: [(DECEMBER_S - 86_400, 7), (DECEMBER_S, 3), (DECEMBER_S + 86_400, so_far)].into(),
            ..Page::default()
        };
        let sent = serde_json::to_vec(&page).unwrap();
        ledger.add_usage(&source, serde_json::from_slice(&sent).unwrap()).unwrap();
    }
    copy(&ledger, &peer);
    assert_eq!(december(&peer).incomplete, ["mini could not write 93 of its records (full or failing disk)"]);
}

#[test]
fn a_damaged_line_is_reported_and_a_torn_write_is_not() {
    let root = tempfile::tempdir().unwrap();
    let ledger = open(root.path().join("ledger"));
    let (book, whole) = (Book::Usage(Month::of(DECEMBER_S)), record(DECEMBER_S, 1).to_string());
    ledger.add(book, &[whole[..30].to_owned(), whole.clone()]).unwrap();
    assert!(december(&ledger).incomplete.is_empty());
    ledger.add(book, &[whole.replace(':', ";")]).unwrap();
    assert_eq!(december(&ledger).incomplete, ["the ledger has corrupt lines (1)"]);
}

#[test]
fn the_latest_records_outlast_a_batch_job_and_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let mut chat = record(DECEMBER_S, 1);
    chat["class"] = "interactive".into();
    let job = (1..=200).map(|nth| record(DECEMBER_S + nth, 1));
    let lines = [chat.clone()].into_iter().chain(job).map(|line| line.to_string());
    let before = open(root.path().join("ledger"));
    before.add_records(lines.collect(), None).unwrap();
    let after = open(root.path().join("ledger"));
    december(&after);
    for latest in [before.latest(|_| None), after.latest(|_| None)] {
        assert_eq!(latest.len(), 1 + crate::latest::RECORDS_OF_CLASS);
        assert_eq!(latest[0], chat);
        assert_eq!(latest.last(), Some(&record(DECEMBER_S + 200, 1)));
    }
}
