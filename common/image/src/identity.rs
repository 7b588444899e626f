//! An image's identity as token ids, so that caches and routing treat it as they treat text.

use pomona_common::vision::{IMAGE_ID_BIT, ImageSize};
use sha2::{Digest, Sha256};

/// Part of every id. Raise it when a file would get other pixels, so that KV on disk is not reused. Endpoints and engines
/// must agree on it.
const PREPROCESSING_VERSION: u32 = 1;

/// SHA-256 of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileDigest(pub [u8; 32]);

pub fn digest(file: &[u8]) -> FileDigest {
    FileDigest(Sha256::digest(file).into())
}

/// The ids of an image's tokens. Each eight of them are one hash of the file, its size and their place.
pub fn image_ids(file: &FileDigest, resized: ImageSize, count: u32) -> Vec<u32> {
    let ids = (0..count).flat_map(|block| {
        let mut hasher = Sha256::new();
        hasher.update(file.0);
        for number in [PREPROCESSING_VERSION, resized.width, resized.height, block] {
            hasher.update(number.to_le_bytes());
        }
        let hash: [u8; 32] = hasher.finalize().into();
        let (words, _) = hash.as_chunks::<4>();
        std::array::from_fn::<u32, 8, _>(|index| u32::from_le_bytes(words[index]) | IMAGE_ID_BIT)
    });
    ids.take(count as usize).collect()
}

#[cfg(test)]
mod tests {
    use pomona_common::vision::is_image_id;

    use super::*;

    fn ids(file: &[u8], width: u32, height: u32) -> Vec<u32> {
        image_ids(&digest(file), ImageSize { width, height }, 70)
    }

    /// Names of KV blocks on disk and the checks of other versions' engines depend on these numbers.
    #[test]
    fn ids_are_stable() {
        let ids = ids(b"file", 320, 224);
        assert_eq!(ids.len(), 70);
        assert!(ids.iter().copied().all(is_image_id));
        assert_eq!([ids[0], ids[7], ids[8], ids[69]], [0xe4a7_5707, 0x8fbd_a6fe, 0xdfa3_45fb, 0x8cec_146d]);
    }

    #[test]
    fn another_file_or_size_shares_no_id() {
        let own = ids(b"file", 320, 224);
        for other in [ids(b"File", 320, 224), ids(b"file", 224, 320), ids(b"file", 320, 256)] {
            assert!(other.iter().all(|id| !own.contains(id)));
        }
    }
}
