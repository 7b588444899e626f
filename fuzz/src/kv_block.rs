//! A block of the disk cache: its file name, a newline, and the content of the file.

use pomona_store::blocks::{BlockId, Chain, SealKey};

use crate::targets::in_file;

const SECRET: [u8; 32] = [7; 32];
const SCOPE: u64 = 3;

fn blocks() -> [(BlockId, Vec<u8>); 2] {
    let mut chain = Chain::new(&SECRET, "weights", "layout", SCOPE);
    let first = chain.push(0, &[1, 2, 3]);
    [(first, (0..100).collect()), (chain.child(1, &[]), Vec::new())]
}

/// Only the blocks that were sealed open, each under its own name.
pub(crate) fn read(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    let name = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let Some(id) = BlockId::parse(SCOPE, &name) else {
        return;
    };
    in_file(parts.next().unwrap_or_default(), |path| match SealKey::new(&SECRET, SCOPE).read(&id, path) {
        Ok(payload) => assert!(blocks().contains(&(id, payload)), "a changed block opens"),
        Err(miss) => assert!(seeds().iter().all(|seed| seed != data), "{miss}"),
    });
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seed = |(id, mut payload): (BlockId, Vec<u8>)| {
        let trailer = SealKey::new(&SECRET, SCOPE).seal(&id, [id.kind(); 12], &mut payload);
        let name = format!("{}\n", id.file_name()).into_bytes();
        [name, payload, trailer.expect("a short block")].concat()
    };
    blocks().map(seed).into()
}
