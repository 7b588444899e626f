//! Blocks with NaN, which pass the checksums of disk and link.

use super::*;
use crate::worker::transfers::blocks::{Block, BlockPath};

const LONG: u32 = 2100;
const TIMEOUT: Duration = Duration::from_mins(1);

/// Saves a turn, and puts a NaN at the end of each block but the first. Returns the turn's answer.
fn save_with_nan(model: &TempDir, folder: &Path, turn: &Request) -> Answer {
    let mut engine = with_disk(model, folder);
    let expected = engine.run(vec![turn.clone()]).remove(0);
    engine.worker.save_before_stop();
    let path = BlockPath::new(chain(&engine), &turn.prompt);
    let store = engine.worker.transfers.disk.store().unwrap();
    assert!(store.flush(TIMEOUT));
    for Block { id, .. } in path.blocks[1..].iter().copied().chain([path.tail(LONG)]) {
        let mut payload = store.read(id).wait(TIMEOUT).unwrap().unwrap();
        *payload.last_chunk_mut::<4>().unwrap() = f32::NAN.to_ne_bytes();
        store.remove(id);
        assert!(store.write(id, payload) && store.flush(TIMEOUT));
    }
    expected
}

#[test]
fn stored_nan_is_a_miss_and_is_written_anew() {
    for (tiny, intact) in [("plain", BLOCK_TOKENS), ("qwen3_5", 0), ("gemma3", 0)] {
        let (model, folder) = (with_long_context(tiny), tempfile::tempdir().unwrap());
        let long = turn(LONG, seeded());
        let expected = save_with_nan(&model, folder.path(), &long);
        for from_disk in [intact, LONG] {
            let mut engine = with_disk(&model, folder.path());
            let restored = answer(&mut engine, None, &long, || {});
            restored.assert_equals(&expected, tiny);
            assert_eq!(restored.reuse.disk_tokens, from_disk, "{tiny}");
            engine.worker.save_before_stop();
            let store = engine.worker.transfers.disk.store().unwrap();
            assert!(store.flush(TIMEOUT));
            assert!(store.counters().missed_damaged > 0, "{tiny}");
        }
    }
}

#[test]
fn nan_from_a_peer_is_a_miss() {
    for (tiny, intact) in [("plain", BLOCK_TOKENS), ("qwen3_5", 0)] {
        let (model, folder) = (with_long_context(tiny), tempfile::tempdir().unwrap());
        let long = turn(LONG, seeded());
        let expected = save_with_nan(&model, folder.path(), &long);
        let mut source = with_disk(&model, folder.path());
        let link = Link::intact(&mut source);
        let moved = answer(&mut new_engine(&model), Some(&link), &long, serving(&mut source));
        moved.assert_equals(&expected, tiny);
        assert_eq!(moved.reuse.peer_tokens, intact, "{tiny}");
    }
}

#[test]
fn kv_of_spoiled_weights_reaches_no_peer_although_it_is_finite() {
    let (model, long) = (with_long_context("plain"), turn(LONG, seeded()));
    let mut source = Engine::like_metal(model.path(), crate::runtime::emulation::Emulation::default());
    let norm = &source.worker.models.lane(&model_name()).unwrap().decoder.layers[0].input_norm;
    crate::runtime::device::overwrite(norm, 0..norm.nbytes(), 0x40);
    assert_eq!(source.run(vec![long.clone()])[0].failure, None);
    let link = Link::intact(&mut source);
    let mut target = Engine::like_metal(model.path(), crate::runtime::emulation::Emulation::default());
    let moved = answer(&mut target, Some(&link), &long, serving(&mut source));
    assert_eq!(moved.reuse.peer_tokens, 0);
    assert!(!source.worker.models.contains(&model_name()));
}
