//! Files that the hub's CDN refuses to send in one response.

use std::fs;

use super::mock::{Listing, response};
use super::{Site, WEIGHTS, files, is_for_weights};

/// Stands for the CDN's 50 GB.
const LIMIT: usize = 3_000;

fn site_with_limit() -> Site {
    let mut site = Site::new(files());
    site.hub.state().response_limit = Some(LIMIT);
    site.client.range_bytes = LIMIT as u64;
    site
}

fn assert_pulled(site: &mut Site) {
    site.pull("").unwrap();
    assert!(fs::read(site.file(WEIGHTS)).unwrap() == files()[WEIGHTS]);
}

#[test]
fn large_file_arrives_in_ranges_with_or_without_size_and_digest() {
    let mut whole = site_with_limit();
    whole.client.range_bytes = u64::MAX;
    assert!(whole.refusal("").contains("status 400"));
    for listing in [Listing::Full, Listing::NamesOnly] {
        let mut site = site_with_limit();
        site.hub.state().listing = listing;
        // The end of a range is no failure.
        site.client.retries.attempts = 1;
        assert_pulled(&mut site);
    }
}

#[test]
fn broken_ranges_are_resumed_and_so_is_an_earlier_pull() {
    let mut site = Site::new(files());
    site.interrupt();
    site.client.range_bytes = LIMIT as u64;
    site.hub.state().response_limit = Some(LIMIT);
    site.hub.state().cut_after = Some(LIMIT / 2);
    assert_pulled(&mut site);
    let requests = site.hub.take_downloads();
    let starts = requests.iter().filter(|request| is_for_weights(request));
    assert_eq!(starts.map(|request| request.from).min(), Some(Some(5_000)));
}

#[test]
fn mirror_may_ignore_ranges_but_not_misplace_them() {
    for (status, header) in [("200 OK", ""), ("206 Partial Content", "content-range: bytes 7-8/9\r\n")] {
        let mut site = site_with_limit();
        let weights = files().remove(WEIGHTS).unwrap();
        site.hub
            .intercept(move |request| is_for_weights(request).then(|| response(status, header, &weights)));
        if header.is_empty() {
            assert_pulled(&mut site);
        } else {
            assert!(site.refusal("").contains("another range"));
        }
    }
}
