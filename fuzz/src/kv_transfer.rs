//! The bytes of another engine in a KV transfer: a stream of frames, or one message without them.

use pomona_store::transfer::{Frames, Offer, Request};

const LIMIT: usize = 1024;

fn request() -> Request {
    Request {
        machine: 0,
        weights: "weights".to_owned(),
        layout: "layout".to_owned(),
        other_layout: Some("other".to_owned()),
        salt: 3,
        needs_tail: true,
        cached: 2,
        checkpoints: vec![4],
        tokens: (0..8).collect(),
    }
}

fn messages() -> [Vec<u8>; 3] {
    [
        serde_json::to_vec(&request()).expect("plain data"),
        serde_json::to_vec(&Offer { ends: vec![4, 8], has_other_layout: true }).expect("plain data"),
        (0..100).collect(),
    ]
}

fn stream() -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut frames = Frames::new(&mut bytes);
    for message in messages() {
        let (head, rest) = message.split_at(5);
        for (piece, is_last) in [(head, false), (rest, true)] {
            frames.write(piece, is_last, |_| {}).expect("a vector takes all");
        }
    }
    bytes
}

/// A damaged stream gives the messages before the damage, and no others.
pub(crate) fn read(data: &[u8]) {
    let mut frames = Frames::new(data);
    let read: Vec<Vec<u8>> = std::iter::from_fn(|| frames.read(LIMIT, |_| {}).ok()).collect();
    assert!(messages().starts_with(&read), "a changed message was read");
    assert!(read.len() == messages().len() || !data.starts_with(&stream()));
    if let Ok(request) = Request::parse(data) {
        assert!(request.cached as usize <= request.tokens.len());
    }
    if let Ok(offer) = Offer::parse(data, &request()) {
        assert!(offer.ends.iter().all(|end| (3..=8).contains(end)));
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let [request, offer, _] = messages();
    vec![stream(), request, offer]
}
