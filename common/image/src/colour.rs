//! Turns a decoder's samples into RGB of 8 bits, on white.

use image::ColorType;

pub(crate) fn into_rgb(samples: Vec<u8>, colour: ColorType) -> Vec<u8> {
    let channels = colour.channel_count();
    let samples = if colour.bytes_per_pixel() > channels { narrow(samples) } else { samples };
    match channels {
        1 => map_pixels(&samples, |[grey]: [u8; 1]| [grey; 3]),
        2 => map_pixels(&samples, |[grey, alpha]: [u8; 2]| [on_white(grey, alpha); 3]),
        3 => samples,
        _ => map_pixels(&samples, |[red, green, blue, alpha]: [u8; 4]| {
            [red, green, blue].map(|value| on_white(value, alpha))
        }),
    }
}

/// Scales samples of 16 bits to 8, in place.
fn narrow(mut samples: Vec<u8>) -> Vec<u8> {
    let count = samples.len() / 2;
    for index in 0..count {
        let wide = u16::from_ne_bytes([samples[2 * index], samples[2 * index + 1]]);
        samples[index] = ((u32::from(wide) + 128) / 257) as u8;
    }
    samples.truncate(count);
    samples.shrink_to_fit();
    samples
}

fn map_pixels<const CHANNELS: usize>(samples: &[u8], to_rgb: impl Fn([u8; CHANNELS]) -> [u8; 3]) -> Vec<u8> {
    let (pixels, _) = samples.as_chunks::<CHANNELS>();
    let rgb: Vec<[u8; 3]> = pixels.iter().copied().map(to_rgb).collect();
    rgb.into_flattened()
}

fn on_white(value: u8, alpha: u8) -> u8 {
    let darkness = (u16::from(255 - value) * u16::from(alpha) + 127) / 255;
    255 - darkness as u8
}
