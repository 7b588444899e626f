//! The KV of images comes from the disk and from other engines, and needs no tower then.

use super::{Link, add_disk, answer, serving};
use crate::worker::harness::Engine;
use crate::worker::harness::images::{Conversation, KINDS};

/// A new engine on a disk cache that has this conversation.
fn after_restart(name: &str, saved: &Conversation, folder: &std::path::Path) -> Engine {
    let with_disk = || {
        let mut engine = Engine::seeing(name);
        add_disk(&mut engine, folder);
        engine
    };
    let mut first = with_disk();
    first.answer_to(&saved.request());
    first.worker.save_before_stop();
    drop(first);
    with_disk()
}

#[test]
fn a_turn_after_an_image_is_restored_without_the_tower() {
    for name in KINDS {
        // The first block ends inside the image.
        let first = Conversation::new(name).text(505).image("a.png").text(700);
        let next = first.clone().text(30).request();
        let expected = Engine::seeing(name).answer_to(&next);

        let folder = tempfile::tempdir().unwrap();
        let mut restarted = after_restart(name, &first, folder.path());
        let from_disk = answer(&mut restarted, None, &next, || {});
        from_disk.assert_equals(&expected, name);
        assert_eq!(from_disk.reuse.disk_tokens, first.end(), "{name}");

        let (mut source, mut target) = (Engine::seeing(name), Engine::seeing(name));
        source.answer_to(&first.request());
        let link = Link::intact(&mut source);
        let from_peer = answer(&mut target, Some(&link), &next, serving(&mut source));
        from_peer.assert_equals(&expected, name);
        assert_eq!(from_peer.reuse.peer_tokens, first.end(), "{name}");

        for engine in [restarted, target] {
            assert_eq!(engine.worker.scheduler.reserve(), 0, "{name}");
        }
    }
}

#[test]
fn a_restored_block_counts_up_to_an_image_whose_first_ids_it_splits() {
    for (start, restored) in [(505, 505), (504, 512)] {
        let shared = Conversation::new("mistral3").text(start).image("a.png");
        let folder = tempfile::tempdir().unwrap();
        let mut engine = after_restart("mistral3", &shared.clone().text(700), folder.path());
        let request = shared.request();
        let from_disk = answer(&mut engine, None, &request, || {});
        from_disk.assert_equals(&Engine::seeing("mistral3").answer_to(&request), "mistral3");
        assert_eq!(from_disk.reuse.disk_tokens, restored);
    }
}
