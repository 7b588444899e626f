use super::*;

/// A stream of two messages, the first written in two pieces.
fn stream(first: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut frames = Frames::new(&mut bytes);
    let (head, rest) = first.split_at(first.len() / 2);
    for (piece, is_last) in [(head, false), (&[][..], false), (rest, true), (&[][..], true)] {
        frames.write(piece, is_last, |_| {}).unwrap();
    }
    bytes
}

fn read_both(bytes: &[u8], limit: usize) -> std::io::Result<[Vec<u8>; 2]> {
    let mut frames = Frames::new(bytes);
    Ok([frames.read(limit, |_| {})?, frames.read(0, |_| {})?])
}

#[test]
fn messages_of_many_frames_arrive_within_their_limit() {
    let message: Vec<u8> = (0..1_200_000_u32).map(|index| (index % 251) as u8).collect();
    let bytes = stream(&message);
    assert!(read_both(&bytes, message.len()).unwrap() == [message.clone(), Vec::new()]);
    assert!(read_both(&bytes, message.len() - 1).is_err());
}

#[test]
fn any_flipped_bit_cut_or_swap_of_frames_is_an_error() {
    let bytes = stream(b"abcdef");
    assert!(read_both(&bytes, 100).is_ok());
    for bit in 0..8 * bytes.len() {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(read_both(&damaged, 100).is_err(), "bit {bit}");
        assert!(read_both(&bytes[..bit / 8], 100).is_err(), "cut at {}", bit / 8);
    }
    let first_frame = 4 + 3 + 16;
    assert!(read_both(&bytes[first_frame..], 100).is_err());
    assert!(read_both(&[&bytes[..first_frame], &bytes[..]].concat(), 100).is_err());
}

#[test]
fn an_offer_has_only_prefixes_that_were_asked_for() {
    let request = br#"{"weights":"w","layout":"l","salt":18446744073709551615,"needs_tail":true,"cached":2,
        "tokens":[1,2,3,4,5,6,7,8],"of_a_later_version":1}"#;
    let request = Request::parse(request).unwrap();
    let is_valid = |ends: &&str| Offer::parse(format!(r#"{{"ends":[{ends}]}}"#).as_bytes(), &request).is_ok();
    let offers = ["", "3,8", "2", "9", "4,4", "5,4", "3,4,5,6,7", "-1"];
    assert_eq!(offers.into_iter().filter(is_valid).collect::<Vec<_>>(), ["", "3,8"]);
}
