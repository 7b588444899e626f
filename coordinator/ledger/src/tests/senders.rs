use pomona_common::policy::spending::IngressId;

use super::*;

const ADA: NodeId = NodeId::from_bits(2 << 124);
const BOB: NodeId = NodeId::from_bits(1 << 124);

fn joined(id: NodeId, name: &str, at_s: u64) -> Fact {
    Fact::Joined { id, name: name.into(), role: MachineRole::Laptop, at_s }
}

/// Ada joined before Bob.
fn with_laptops(folder: PathBuf) -> Ledger {
    let ledger = open(folder);
    ledger.add_facts(&[joined(ADA, "ada", 1), joined(BOB, "bob", 2)]).unwrap();
    ledger
}

fn line(tokens: u64) -> String {
    record(DECEMBER_S, tokens).to_string()
}

fn deliver(ledger: &Ledger, origin: Origin, lines: &[String]) {
    let source = Source { origin, name: "mac".into(), knows_keys: true };
    ledger.add_usage(&source, Page { lines: lines.to_vec(), ..Page::default() }).unwrap();
}

/// Names with completion tokens. Checks that the senders add up to the row without a key.
fn senders(ledger: &Ledger) -> Vec<String> {
    let Summary { keys, senders, incomplete, .. } = december(ledger);
    assert!(incomplete.is_empty(), "{incomplete:?}");
    let keyless = keys.iter().find(|row| row.name == NO_KEY).unwrap();
    let measures: [fn(&Totals) -> u64; 3] =
        [|row| row.requests, |row| row.tokens.total(), |row| row.joules.map_or(0, |joules| joules as u64)];
    for measure in measures {
        assert_eq!(senders.iter().map(measure).sum::<u64>(), measure(keyless));
    }
    senders.iter().map(|row| format!("{} {}", row.name, row.tokens.completion)).collect()
}

#[test]
fn every_record_without_a_key_has_one_sender() {
    let root = tempfile::tempdir().unwrap();
    let (ledger, peer) = (with_laptops(root.path().join("a")), open(root.path().join("b")));
    let (mut keyed, mut metered) = (record(DECEMBER_S, 999), record(DECEMBER_S, 1));
    keyed["key"] = json!(KeyId::from_bits(1));
    metered["answers"][0]["joules"] = 5.into();
    deliver(&ledger, Origin::Node(ADA), &[metered.to_string(), keyed.to_string()]);
    deliver(&ledger, Origin::Node(BOB), &[line(2)]);
    ledger.add_records(vec![line(4)], Some(IngressId::Node(BOB))).unwrap();
    write(&root.path().join("a.own"), 9, &record(DECEMBER_S, 8));
    ledger.add(Book::Usage(Month::of(DECEMBER_S)), &[line(16)]).unwrap();
    copy(&ledger, &peer);
    for ledger in [ledger, peer] {
        assert_eq!(senders(&ledger), ["(unknown) 16", "ada 1", "bob 6", "coordinator 1 8"]);
    }
}

#[test]
fn the_latest_records_name_their_senders() {
    let root = tempfile::tempdir().unwrap();
    let (ledger, peer) = (with_laptops(root.path().join("a")), open(root.path().join("b")));
    let [plain, mut forged, mut keyed] = [1, 2, 3].map(|nth| record(DECEMBER_S + nth, 1));
    forged["sender"] = "ada".into();
    keyed["sender"] = "ada".into();
    keyed["key"] = json!(KeyId::from_bits(1));
    deliver(&ledger, Origin::Node(ADA), &[plain.to_string()]);
    deliver(&ledger, Origin::Node(BOB), &[forged.to_string(), keyed.to_string()]);
    copy(&ledger, &peer);
    december(&peer);

    let name_of = |sender| Some(String::from(if sender == IngressId::Node(ADA) { "ada" } else { "bob" }));
    for ledger in [ledger, peer] {
        let names: Vec<_> = ledger.latest(name_of).iter().map(|record| record["sender"].clone()).collect();
        assert_eq!(names, [json!("ada"), json!("bob"), json!(null)]);
    }
}

#[test]
fn a_node_cannot_book_its_requests_to_another_machine() {
    let root = tempfile::tempdir().unwrap();
    let ledger = with_laptops(root.path().join("ledger"));
    let (mut own, mut forged) = (record(DECEMBER_S, 1), record(DECEMBER_S, 10));
    own["request"] = "same".into();
    forged["request"] = "same".into();
    forged["sender"] = json!(IngressId::Node(ADA));
    forged["first_node"] = json!(ADA);
    let note = crate::senders::Attribution::line(&forged.to_string(), IngressId::Node(ADA)).unwrap();
    // The copy of Ada's record comes before the original.
    deliver(&ledger, Origin::Node(BOB), &[forged.to_string(), note, own.to_string()]);
    deliver(&ledger, Origin::Node(ADA), &[own.to_string()]);
    assert_eq!(senders(&ledger), ["ada 1", "bob 10"]);
}

#[test]
fn a_machine_stays_one_sender_through_renaming_and_removal() {
    let root = tempfile::tempdir().unwrap();
    let ledger = with_laptops(root.path().join("ledger"));
    for (origin, tokens) in [(Origin::Own, 1), (Origin::Node(ADA), 2), (Origin::Node(BOB), 4)] {
        deliver(&ledger, origin, &[line(tokens)]);
    }
    let coordinator = |node| Fact::Coordinator { number: 1, name: "desk".into(), node };
    for (fact, expected) in [
        (joined(BOB, UNKNOWN, 2), "(unknown) (10000000) 4, ada 2, coordinator 1 1"),
        (joined(BOB, "cat", 2), "ada 2, cat 4, coordinator 1 1"),
        (coordinator(Some(ADA)), "ada 3, cat 4"),
        (Fact::Left { id: ADA, name: "ada".into(), at_s: DECEMBER_S }, "ada 3, cat 4"),
        (coordinator(None), "ada 3, cat 4"),
        (joined(BOB, "ada", 2), "ada (10000000) 4, ada (20000000) 3"),
    ] {
        ledger.add_facts(&[fact]).unwrap();
        assert_eq!(senders(&ledger).join(", "), expected);
    }
}

#[test]
fn stored_senders_keep_their_meaning() {
    let root = tempfile::tempdir().unwrap();
    let folder = root.path().join("ledger/2026-12");
    let record = r#"{"at_ms":1796083200000,"model":"m","class":"batch","outcome":"left","answers":[]}"#;
    let note = r#"{"record":10634606351487863030,"sender":{"Node":"20000000000000000000000000000000"}}"#;
    fs::create_dir_all(folder.join("senders")).unwrap();
    fs::write(folder.join("00000001.jsonl"), format!("{record}\n")).unwrap();
    fs::write(folder.join("senders/00000001.jsonl"), format!("torn\n{note}\n")).unwrap();
    assert_eq!(senders(&with_laptops(root.path().join("ledger"))), ["ada 0"]);
}
