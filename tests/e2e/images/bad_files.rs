//! A file that cannot be read is refused with its remedy, but never blocks a conversation.

use std::fs;
use std::net::TcpListener;

use pomona_tests::images::{encode, pictures};
use pomona_tests::root;

use super::protocol::{Image, Place, Protocol, count_tokens};
use super::{QWEN, machine, start};

/// The first box of an iPhone's photo.
const HEIC: &[u8] = b"\0\0\0\x18ftypheic\0\0\0\0mif1heic";

#[test]
fn real_engine_refuses_a_bad_file_only_when_it_is_just_sent() {
    let mut machine = machine(&[QWEN]);
    start(&mut machine, &[QWEN]);
    let (port, engine) = (machine.node, machine.engine_pid());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/a.png", listener.local_addr().unwrap());
    let [picture, _] = pictures();
    let whole = fs::read(&picture).unwrap();
    // It has no pixels, so a decoder would call it damaged.
    let huge = root().join("common/image/tests/files/huge_header.png");
    for (image, remedy) in [
        (Image::Base64(encode(&whole[..whole.len() / 2])), "save it again"),
        (Image::Base64(encode(HEIC)), "convert it to PNG or JPEG"),
        (Image::Url(url), "in base64"),
        (Image::read(&huge), "64 megapixels; scale it down"),
    ] {
        let refusals = Protocol::ALL.map(|protocol| protocol.post(port, Place::LastQuestion, &image));
        let counted = count_tokens(port, Place::LastQuestion, &image);
        for (status, refusal) in refusals.into_iter().chain([counted]) {
            assert!(status == 400 && refusal.to_string().contains(remedy), "{remedy}: {status} {refusal}");
        }
        for place in [Place::EarlierQuestion, Place::ToolResult] {
            for protocol in Protocol::ALL {
                let unseen = protocol.ask(port, place, &image).unseen_images;
                assert_eq!(unseen, Some(1), "{remedy}: {protocol:?}, {place:?}");
            }
        }
    }
    let good = Protocol::Chat.ask(port, Place::EarlierQuestion, &Image::read(&picture));
    assert_eq!((good.unseen_images, machine.engine_pid()), (None, engine));
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err(), "the URL was fetched");
}
