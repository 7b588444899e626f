//! A large file arrives in pieces over four connections.

use std::fs;
use std::sync::LazyLock;

use super::mock::{Request, ranged, response, sha256};
use super::{SPARE_TENSOR, Site, files_with, weights};

const SHARD: &str = "model-2.safetensors";
const MIB: usize = 1 << 20;

/// No two pieces are equal, so that one in a wrong place shows.
static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
    weights::shard_of(
        SPARE_TENSOR,
        (0..24 * 1024_u32).flat_map(|block| block.to_le_bytes().repeat(256)).collect(),
    )
});

fn site() -> Site {
    Site::new(files_with(SHARD, BYTES.clone()))
}

fn is_for_shard(request: &Request) -> bool {
    request.path.starts_with("/files/") && request.path.ends_with(SHARD)
}

/// The first two MiB hold the header, which a pull reads first.
fn is_later_piece(request: &Request) -> bool {
    is_for_shard(request) && request.to.is_some() && request.from.is_some_and(|from| from > 4 * MIB)
}

/// Pulls, checks the file, and returns the requests for it.
fn pull(site: &mut Site) -> Vec<Request> {
    site.pull("").unwrap();
    assert!(fs::read(site.file(SHARD)).unwrap() == *BYTES);
    site.hub.take_downloads().into_iter().filter(is_for_shard).collect()
}

#[test]
fn a_large_file_is_divided_among_four_connections() {
    let requests = pull(&mut site());
    assert_eq!(requests.iter().filter(|request| is_later_piece(request)).count(), 3, "{requests:?}");
}

#[test]
fn pieces_that_break_off_are_continued() {
    let mut site = site();
    site.hub.state().cut_after = Some(3 * MIB);
    pull(&mut site);
}

#[test]
fn an_interrupted_pull_resumes_after_its_whole_pieces() {
    let mut site = site();
    site.hub.intercept(|request| {
        let is_second_half = is_for_shard(request) && request.from.is_some_and(|from| from > 10 * MIB);
        is_second_half.then(|| ranged(&BYTES, request, 0))
    });
    assert!(site.refusal("").contains("pull again"));
    site.hub.intercept(|_| None);
    site.hub.take_downloads();

    let requests = pull(&mut site);
    assert!(requests.last().unwrap().from > Some(12 * MIB), "{requests:?}");
}

#[test]
fn a_server_that_refuses_further_connections_gets_one() {
    for status in ["429 Too Many Requests", "503 Service Unavailable", "403 Forbidden"] {
        let mut site = site();
        site.hub.intercept(move |request| is_later_piece(request).then(|| response(status, "", b"")));
        let requests = pull(&mut site);
        assert!(requests.iter().filter(|request| is_later_piece(request)).count() <= 4, "{requests:?}");
        assert_eq!(requests.last().unwrap().to, None, "{status}");
    }
}

#[test]
fn a_server_without_ranges_gets_one_connection() {
    let mut site = site();
    site.hub.intercept(|request| is_for_shard(request).then(|| response("200 OK", "", &BYTES)));
    assert!(!pull(&mut site).iter().any(is_later_piece));
}

#[test]
fn a_damaged_piece_fails_the_pull() {
    let mut site = site();
    let mut damaged = BYTES.clone();
    damaged[15 * MIB] ^= 1;
    site.hub.intercept(move |request| is_for_shard(request).then(|| ranged(&damaged, request, usize::MAX)));
    assert!(site.refusal("").contains(&format!("expected {}", sha256(&BYTES))));
}
