//! The corpus and thousands of variations of it, on stable, in every test run.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_fuzz::{TARGETS, run, seeds};
use pomona_tests::Random;
use rustix::time::{ClockId, clock_gettime};

/// Variations of each input, unless a number is given.
const VARIATIONS: u64 = 150;
/// No input takes more processor time: templates have fuel, sizes have limits.
const INPUT_TIME_LIMIT: Duration = Duration::from_secs(5);

fn folder(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target)
}

fn corpus(target: &str) -> BTreeMap<String, Vec<u8>> {
    let entries = std::fs::read_dir(folder(target)).unwrap_or_else(|_| panic!("no corpus of {target}"));
    let files = entries.map(|entry| entry.unwrap().path());
    files
        .map(|path| {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            (name, std::fs::read(path).unwrap())
        })
        .collect()
}

/// Damages an input: bits, bytes that mean something, cuts, repeats, pieces of another one.
fn vary(input: &[u8], other: &[u8], random: &mut Random) -> Vec<u8> {
    const BOUNDARY_BYTES: [u8; 8] = [0, 1, 0x7f, 0x80, 0xfb, 0xfc, 0xfd, 0xff];
    let mut bytes = input.to_vec();
    for _ in 0..1 + random.draw() % 4 {
        let at = if bytes.is_empty() { 0 } else { random.draw() as usize % bytes.len() };
        match random.draw() % 6 {
            0 if !bytes.is_empty() => bytes[at] ^= 1 << (random.draw() % 8),
            1 if !bytes.is_empty() => {
                bytes[at] = BOUNDARY_BYTES[random.draw() as usize % BOUNDARY_BYTES.len()]
            }
            2 => bytes.truncate(at),
            3 => bytes.insert(at, random.draw() as u8),
            4 if !other.is_empty() => {
                let from = random.draw() as usize % other.len();
                let length = (random.draw() % 64) as usize;
                let piece: Vec<u8> = other[from..].iter().take(length).copied().collect();
                bytes.splice(at..at, piece);
            }
            _ => {
                let end = (at + (random.draw() % 32) as usize).min(bytes.len());
                bytes.drain(at..end);
            }
        }
    }
    bytes
}

fn timed(target: &str, name: &str, bytes: &[u8]) {
    // The wall clock would also count the time that other programs take.
    let processor_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap();
    let began = processor_time();
    run(target, bytes);
    let took = processor_time() - began;
    assert!(took < INPUT_TIME_LIMIT, "{target}/{name} took {took:?}: {bytes:02x?}");
}

#[test]
fn corpus_and_mutations_never_panic() {
    let wanted = std::env::var("POMONA_TEST_VARIATIONS").ok();
    let variations = wanted.and_then(|text| text.parse().ok()).unwrap_or(VARIATIONS);
    for (target, _) in TARGETS {
        let corpus = corpus(target);
        assert!(!corpus.is_empty(), "no corpus of {target}");
        let inputs: Vec<&Vec<u8>> = corpus.values().collect();
        let mut random = Random::new(1);
        for (name, bytes) in &corpus {
            timed(target, name, bytes);
            for i in 0..variations {
                let other = inputs[random.draw() as usize % inputs.len()];
                let varied = vary(bytes, other, &mut random);
                timed(target, &format!("{name}, variation {i}"), &varied);
            }
        }
    }
}

/// Every seed is in the corpus, and is still made as it was: formats that are written do not change
/// by accident.
#[test]
fn the_corpus_has_every_seed() {
    let write = std::env::var_os("POMONA_WRITE_CORPUS").is_some();
    for (target, inputs) in seeds::all() {
        for (name, bytes) in inputs {
            let path = folder(target).join(&name);
            if write && !path.exists() {
                std::fs::create_dir_all(folder(target)).unwrap();
                std::fs::write(&path, &bytes).unwrap();
            }
            let kept = std::fs::read(&path).unwrap_or_else(|_| panic!("{} is missing", path.display()));
            assert!(kept == bytes, "{} is made differently now", path.display());
        }
    }
}

/// The files `released-NN` are seeds that releases wrote, byte for byte.
#[test]
fn states_of_releases_are_read() {
    let corpus = corpus("stored");
    assert!(corpus.contains_key("released-00"));
    for (name, bytes) in &corpus {
        if name.starts_with("released-") {
            let state = pomona_raft::decode_state(bytes).unwrap();
            let written = pomona_raft::encode_state(&state).unwrap();
            let added = written[1..].strip_prefix(&bytes[1..]).unwrap();
            assert!(added.iter().all(|byte| *byte == 0), "{name}");
        }
    }
}

#[test]
fn commands_of_releases_are_read() {
    let corpus = corpus("command");
    assert!(corpus.contains_key("released-00"));
    for (name, released) in corpus.iter().filter(|(name, _)| name.starts_with("released-")) {
        let mut unread = released.as_slice();
        while let Some((length, rest)) = unread.split_first() {
            let (bytes, rest) = rest.split_at(usize::from(*length));
            let command: pomona_decide::Command = pomona_wire::stored::decode(bytes).unwrap();
            assert_eq!(command.since(), pomona_wire::stored::OLDEST_PEER, "{name}");
            assert_eq!(pomona_wire::stored::encode(&command).unwrap()[1..], bytes[1..], "{name}");
            unread = rest;
        }
    }
}
