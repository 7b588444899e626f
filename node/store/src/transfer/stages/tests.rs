use std::os::unix::net::UnixListener;

use pomona_common::RequestId;

use super::*;
use crate::transfer::{StageOutput, Upload};

const TIMEOUT: Duration = Duration::from_secs(30);

fn request(cached: u32, ends: &[u32]) -> StageRequest {
    StageRequest {
        stage_of: RequestId::from_bits(7),
        weights: "w".to_owned(),
        layouts: vec!["l".to_owned()],
        salt: u64::MAX,
        output: StageOutput::Kv { cached, ends: ends.to_vec(), needs_tail: true },
        tokens: vec![1, 2, 3, 4],
    }
}

/// Two stages and their target, with threads in place of the nodes.
fn connected() -> ([Upload; 2], StageDownload) {
    // The path of a socket has at most 104 bytes on macOS.
    let folder = tempfile::tempdir_in("/tmp").unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let listeners = [["a", "from a"], ["b", "from b"]];
    let listeners = listeners.map(|names| names.map(|name| UnixListener::bind(path(name)).unwrap()));
    let stages = ["a", "b"].map(|name| Upload::connect(&path(name)).unwrap());
    let target = StageDownload::connect(&["from a", "from b"].map(path), request(0, &[4])).unwrap();
    for pair in listeners {
        let [stage, target] = pair.map(|listener| listener.accept().unwrap().0);
        for (from, to) in [(&stage, &target), (&target, &stage)] {
            let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
            thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Write);
            });
        }
    }
    for stage in &stages {
        wait_until(|| stage.take_stage_request() == Some(request(0, &[4])));
    }
    (stages, target)
}

fn wait_until(mut is_done: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_done() {
        assert!(began.elapsed() < TIMEOUT, "the transfer hangs");
        thread::sleep(Duration::from_millis(1));
    }
}

fn read(target: &StageDownload, limit: usize) -> Result<Vec<u8>, Miss> {
    let read = target.read(limit, Box::new(|payload| payload != b"bad"));
    read.wait(TIMEOUT).unwrap()
}

#[test]
fn payloads_are_joined_in_order_up_to_their_limit() {
    let ([first, second], target) = connected();
    for (head, rest) in [("ab", "c"), ("", "de"), ("b", "ad"), ("ab", "cd")] {
        second.send(rest.into(), true);
        first.send(head.into(), true);
    }
    assert_eq!(read(&target, 3), Ok(b"abc".to_vec()));
    assert_eq!(read(&target, 3), Ok(b"de".to_vec()));
    assert_eq!(read(&target, 3), Err(Miss::Damaged));
    assert!(read(&target, 3).is_err());
}

#[test]
fn a_stage_is_polled_while_the_target_waits_for_another() {
    let ([first, second], target) = connected();
    second.send(b"b".to_vec(), true);
    let queued = Instant::now();
    let pending = target.read(2, Box::new(|_| true));
    wait_until(|| queued.elapsed() >= second.silence() + POLL_INTERVAL / 2);
    assert!(second.queued_bytes() > 0, "a payload was sent unasked");
    first.send(b"a".to_vec(), true);
    assert_eq!(pending.wait(TIMEOUT), Some(Ok(b"ab".to_vec())));
}

#[test]
fn either_side_notices_that_the_other_has_left() {
    let ([first, second], target) = connected();
    first.send(b"a".to_vec(), true);
    drop(second);
    assert!(read(&target, 2).is_err());
    drop(target);
    wait_until(|| first.has_failed());
}

#[test]
fn a_stage_takes_only_ascending_ends_up_to_the_last_token() {
    let is_valid = |(cached, ends): (u32, &[u32])| {
        StageRequest::parse(&serde_json::to_vec(&request(cached, ends)).unwrap()).is_some()
    };
    assert!(is_valid((1, &[2, 4])));
    let invalid: [(u32, &[u32]); 5] = [(0, &[]), (2, &[2, 4]), (0, &[3, 3, 4]), (0, &[3]), (0, &[5])];
    assert_eq!(invalid.map(is_valid), [false; 5]);
}
