//! Checks of a file's structure that its decoder leaves out.

use pomona_common::vision::ImageSize;

const RIFF_HEADER_BYTES: usize = 12;
const CHUNK_HEADER_BYTES: usize = 8;
/// Position, size and duration of an animation's frame, which precede the frame's own chunks.
const FRAME_HEADER_BYTES: usize = 16;

/// Whether a JPEG reaches its end marker. The decoder paints the rest of a cut file grey, and reports no error.
pub(crate) fn jpeg_is_whole(file: &[u8]) -> bool {
    let mut at = 0_usize;
    loop {
        at += match file.get(at..).unwrap_or_default() {
            [] => return false,
            [0xff, 0xd9, ..] => return true,
            // Segments are skipped by their length, because a thumbnail has an end marker of its own.
            [0xff, 0xc0..=0xcf | 0xda..=0xfe, high, low, ..] => {
                2 + usize::from(u16::from_be_bytes([*high, *low]))
            }
            _ => 1,
        };
    }
}

/// Whether a WebP has all its chunks, and no lossy frame larger than its canvas. The decoder compares those sizes only after
/// it has decoded the frame.
pub(crate) fn webp_is_whole(file: &[u8], canvas: ImageSize) -> bool {
    let Some(file) = chunk(file).map(|riff| &file[..CHUNK_HEADER_BYTES + riff.len()]) else {
        return false;
    };
    let mut at = RIFF_HEADER_BYTES;
    while let Some(rest) = file.get(at..).filter(|rest| rest.len() >= CHUNK_HEADER_BYTES) {
        let Some(payload) = chunk(rest) else {
            return false;
        };
        if rest.starts_with(b"VP8 ") && !lossy_frame_fits(payload, canvas) {
            return false;
        }
        at += CHUNK_HEADER_BYTES;
        at += if rest.starts_with(b"ANMF") { FRAME_HEADER_BYTES } else { payload.len().next_multiple_of(2) };
    }
    true
}

/// The payload of the RIFF chunk at the start of `bytes`, unless it is cut.
fn chunk(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.get(4..)?.split_first_chunk::<4>()?;
    rest.get(..u32::from_le_bytes(*length) as usize)
}

fn lossy_frame_fits(frame: &[u8], canvas: ImageSize) -> bool {
    let side = |at: usize| {
        let bytes = frame.get(at..)?.first_chunk::<2>()?;
        Some(u32::from(u16::from_le_bytes(*bytes) & 0x3fff))
    };
    side(6).is_some_and(|width| width <= canvas.width)
        && side(8).is_some_and(|height| height <= canvas.height)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lossy_frame_has_to_fit_its_canvas_also_in_an_animation() {
        let still: &[u8] = include_bytes!("../tests/files/alpha.webp");
        let animation: &[u8] = include_bytes!("../tests/files/animated.webp");
        for file in [still, animation] {
            let fits = |width, height| webp_is_whole(file, ImageSize { width, height });
            assert_eq!([fits(48, 32), fits(47, 32), fits(48, 31)], [true, false, false]);
        }
    }
}
