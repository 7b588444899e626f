use std::assert_matches;

use super::*;

/// A day of March 2027, when December is the fourth newest month.
const TODAY_S: u64 = DECEMBER_S + 100 * 86_400;
const PEER: Origin = Origin::Coordinator(1);

fn lines(at_s: u64, tokens: std::ops::Range<u64>) -> Vec<String> {
    tokens.map(|tokens| record(at_s, tokens).to_string()).collect()
}

fn numbered(root: &Path, number: u64) -> Ledger {
    let ledger = Ledger::new(number, root.join(number.to_string()), root.join(format!("{number}.own")));
    ledger.set_clock(TODAY_S);
    ledger
}

fn compact_december(ledger: &Ledger) {
    assert!(ledger.compact(Month::of(DECEMBER_S), Vec::new(), [].into(), 2 * DECEMBER_S).unwrap());
}

fn single_requests(ledger: &Ledger) -> FoundRequests {
    ledger.find_requests(&RequestQuery::default(), Vec::new()).unwrap()
}

#[test]
fn at_the_limit_new_records_are_taken_and_the_oldest_month_keeps_its_sums() {
    let root = tempfile::tempdir().unwrap();
    let mut ledger = numbered(root.path(), 1);
    let sender = Some(pomona_common::policy::spending::IngressId::Node(NODE));
    ledger.add_records(lines(DECEMBER_S, 0..200), sender).unwrap();
    for months_back in [2, 1] {
        ledger.add_records(lines(TODAY_S - months_back * 30 * 86_400, 0..1), None).unwrap();
    }
    let (before, foreign) = (december(&ledger), root.path().join("1/2026-12/notes.txt"));
    fs::write(&foreign, "mine").unwrap();
    assert_eq!(ledger.month_to_compact(TODAY_S).unwrap(), None);

    ledger.max_bytes = 20_000;
    ledger.add_records(lines(TODAY_S, 0..3), None).unwrap();
    assert!(ledger.full_folder().is_none());
    assert_eq!(ledger.month_to_compact(TODAY_S).unwrap(), Some(before.month));
    compact_december(&ledger);

    assert_eq!(ledger.month_to_compact(TODAY_S).unwrap(), None);
    assert!(foreign.exists());
    let names = fs::read_dir(foreign.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path());
    let archives = Vec::from_iter(names.filter(|path| path.to_string_lossy().contains("/requests-")));
    let [archive] = &archives[..] else { panic!("{archives:?}") };
    let kept =
        std::io::read_to_string(flate2::read::GzDecoder::new(fs::File::open(archive).unwrap())).unwrap();
    assert!(kept.lines().eq(lines(DECEMBER_S, 0..200)));
    assert_eq!(december(&numbered(root.path(), 1)), Summary { is_compacted: true, ..before });
    let found = single_requests(&ledger);
    assert_eq!(found.requests.len(), 5);
    assert_matches!(&found.incomplete[..], [why] if why.contains("only the sums of 2026-12"));
}

#[test]
fn a_crash_at_any_step_of_a_compaction_keeps_the_sums() {
    for (has_records, has_whole_sums) in [(true, false), (true, true), (false, true)] {
        let root = tempfile::tempdir().unwrap();
        let (ledger, month) = (numbered(root.path(), 1), root.path().join("1/2026-12"));
        let sender = Some(pomona_common::policy::spending::IngressId::Node(NODE));
        ledger.add_records(lines(DECEMBER_S, 0..5), sender).unwrap();
        let before = december(&ledger);
        let [records, senders, sums] =
            [".", "senders", "sums"].map(|book| month.join(book).join("00000001.jsonl"));
        let [old_records, old_senders] = [&records, &senders].map(|file| fs::read(file).unwrap());

        compact_december(&ledger);
        fs::write(&senders, old_senders).unwrap();
        if has_records {
            fs::write(&records, old_records).unwrap();
        }
        if !has_whole_sums {
            fs::File::options().write(true).open(sums).unwrap().set_len(50).unwrap();
        }

        let restarted = numbered(root.path(), 1);
        assert_eq!(december(&restarted), Summary { is_compacted: !has_records, ..before.clone() });
        compact_december(&restarted);
        assert_eq!(december(&restarted), Summary { is_compacted: true, ..before });
        assert!(!records.exists() && !senders.exists());
    }
}

#[test]
fn no_peer_brings_compacted_records_back() {
    let root = tempfile::tempdir().unwrap();
    let [ledger, peer] = [1, 2].map(|number| numbered(root.path(), number));
    for one in [&ledger, &peer] {
        one.add_records(lines(DECEMBER_S, 0..5), None).unwrap();
    }
    compact_december(&ledger);
    let before = december(&ledger);
    assert!(peer.read_after(&ledger.cursors(PEER)).unwrap().is_empty());

    // A page may have been on its way during the compaction.
    for pages in [1, 0] {
        let sent = peer.read_after(&ledger.stored_cursors(PEER)).unwrap();
        assert_eq!(sent.len(), pages);
        ledger.add_pages(PEER, sent).unwrap();
    }
    assert!(single_requests(&ledger).requests.is_empty());
    assert_eq!((december(&ledger), ledger.take_late_count()), (before, 0));
}

#[test]
fn peers_get_the_sums_and_keep_their_own_records() {
    let root = tempfile::tempdir().unwrap();
    let [ledger, new, behind, whole] = [1, 2, 3, 4].map(|number| numbered(root.path(), number));
    for (one, count) in [(&ledger, 5), (&behind, 2), (&whole, 5)] {
        one.add_records(lines(DECEMBER_S, 0..count), None).unwrap();
    }
    compact_december(&ledger);

    for (peer, singles) in [(&new, 0), (&behind, 2), (&whole, 5)] {
        copy(&ledger, peer);
        let (summary, found) = (december(peer), single_requests(peer));
        assert_eq!((summary.total.requests, found.requests.len()), (5, singles));
        assert_eq!([summary.is_compacted, !found.incomplete.is_empty()], [singles < 5; 2]);
    }

    compact_december(&behind);
    copy(&behind, &ledger);
    assert_eq!([&behind, &ledger].map(|one| december(one).total.requests), [5, 5]);
}

#[test]
fn late_records_count_as_lost_and_those_that_are_read_again_do_not() {
    let root = tempfile::tempdir().unwrap();
    let (endpoint, ledger) = (root.path().join("usage"), numbered(root.path(), 1));
    write(&endpoint, 9, &record(DECEMBER_S, 1));
    gather(&ledger, &endpoint);
    compact_december(&ledger);
    let before = december(&ledger);

    // A backup has no cursors.
    fs::remove_dir_all(root.path().join("1/cursors")).unwrap();
    gather(&ledger, &endpoint);
    assert_eq!((&december(&ledger), ledger.take_late_count()), (&before, 0));

    write(&endpoint, 9, &record(DECEMBER_S, 2));
    write(&endpoint, 9, &record(TODAY_S, 3));
    for late in [1, 0] {
        gather(&ledger, &endpoint);
        assert_eq!(ledger.take_late_count(), late);
    }
    let after = december(&ledger);
    assert_eq!((after.total, single_requests(&ledger).requests.len()), (before.total, 1));
    assert_eq!(after.incomplete, ["mini delivered records after the month was reduced to its sums"]);
}

#[test]
fn a_jobs_records_are_late_only_for_a_compacted_month() {
    let root = tempfile::tempdir().unwrap();
    let ledger = numbered(root.path(), 1);
    ledger.add_records(lines(DECEMBER_S, 0..1), None).unwrap();
    compact_december(&ledger);

    ledger.add_records([lines(DECEMBER_S, 1..3), lines(TODAY_S, 0..4)].concat(), None).unwrap();

    assert_eq!((ledger.take_late_count(), december(&ledger).total.requests), (2, 1));
}

#[test]
fn refused_records_are_lost_only_once_their_endpoint_deletes_them() {
    let root = tempfile::tempdir().unwrap();
    let (endpoint, mut ledger) = (root.path().join("usage"), numbered(root.path(), 1));
    write(&endpoint, 9, &record(TODAY_S, 1));
    gather(&ledger, &endpoint);
    ledger.max_bytes = 100;
    let source = Source { origin: Origin::Node(NODE), name: "mini".into(), knows_keys: true };

    for follows_gap in [false, true] {
        let page = Page { lines: lines(TODAY_S, 2..3), follows_gap, ..Page::default() };
        assert!(ledger.add_usage(&source, page).is_err());
        assert_eq!(ledger.take_late_count(), u64::from(follows_gap));
    }
}

#[test]
fn sums_that_cannot_be_written_delete_nothing() {
    let root = tempfile::tempdir().unwrap();
    let (ledger, obstacle) = (numbered(root.path(), 1), root.path().join("1/2026-12/sums"));
    ledger.add_records(lines(DECEMBER_S, 0..3), None).unwrap();
    fs::write(&obstacle, "").unwrap();

    assert!(ledger.compact(Month::of(DECEMBER_S), Vec::new(), [].into(), TODAY_S).is_err());

    fs::remove_file(obstacle).unwrap();
    assert_eq!(single_requests(&ledger).requests.len(), 3);
}

#[test]
fn damaged_sums_are_reported() {
    let root = tempfile::tempdir().unwrap();
    let ledger = numbered(root.path(), 1);
    ledger.add_records(lines(DECEMBER_S, 0..1), None).unwrap();
    compact_december(&ledger);

    fs::write(root.path().join("1/2026-12/sums/00000001.jsonl"), "damaged\n").unwrap();

    assert_eq!(december(&ledger).incomplete, ["the month's sums are corrupt"]);
}
