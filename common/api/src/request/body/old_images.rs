//! Shrinks a body that its images make too large, before it is parsed: the oldest give way to a mark.
//!
//! Clients send all images again in each turn. Leaving out one more each time would change the prompt's start, and lose
//! its cache. So images go in steps of many megabytes, which are counted from the conversation's first image.

use std::ops::Range;

use crate::request::images::LEFT_OUT;
use crate::request::size::until_quote;

/// The fields that hold an image in some protocol.
const FIELDS: [&str; 4] = ["url", "image_url", "data", "images"];
/// The starts of a `data:` URL, and of PNG, JPEG, GIF and WebP files in base64. JSON may escape a slash.
const STARTS: [&str; 6] = ["data:", "iVBOR", "/9j", "\\/9j", "R0lG", "UklG"];
/// Shorter strings are not worth a note.
const MIN_IMAGE_BYTES: usize = 1024;
/// A message is inside the body's object and its list of messages.
const MESSAGE_DEPTH: usize = 2;

#[derive(Default)]
struct Images {
    /// Without their quotes.
    places: Vec<Range<usize>>,
    /// The index of the first image in the newest message that has any.
    first_of_newest: usize,
}

/// Leaves out old images until the body has at most `most` bytes. Returns false, and changes nothing, if that fails.
pub(crate) fn leave_out(body: &mut Vec<u8>, most: usize) -> bool {
    let images = std::str::from_utf8(body).map_or_default(find);
    let Some(count) = count_to_leave_out(&images, body.len().saturating_sub(most), most / 2) else {
        return false;
    };

    let (mut read, mut written) = (0, 0);
    for image in &images.places[..count] {
        body.copy_within(read..image.start, written);
        written += image.start - read;
        body[written..][..LEFT_OUT.len()].copy_from_slice(LEFT_OUT.as_bytes());
        (read, written) = (image.end, written + LEFT_OUT.len());
    }
    body.drain(written..read);
    body.shrink_to_fit();
    true
}

/// The number of images that end within the first steps, for the fewest steps that save `excess` bytes.
fn count_to_leave_out(images: &Images, excess: usize, step: usize) -> Option<usize> {
    let savings = images.places.iter().scan(0, |sum, image| {
        *sum += image.len() - LEFT_OUT.len();
        Some(*sum)
    });
    let savings: Vec<_> = savings.collect();

    let last_needed = savings.iter().position(|saved| *saved >= excess)?;
    let in_steps = savings.partition_point(|saved| *saved <= savings[last_needed].next_multiple_of(step));
    // A request is refused if it loses an image that the user has just sent, so no step reaches into those.
    Some(in_steps.min(images.first_of_newest).max(last_needed + 1))
}

/// Finds the images in a JSON text.
fn find(text: &str) -> Images {
    let (mut images, mut field, mut at) = (Images::default(), "", 0);
    let (mut depth, mut before_message) = (0usize, 0);
    while let Some(skipped) = text.get(at..).and_then(|rest| rest.find('"')) {
        for byte in text[at..at + skipped].bytes() {
            match byte {
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.saturating_sub(1),
                _ => {}
            }
            if depth <= MESSAGE_DEPTH {
                before_message = images.places.len();
            }
        }

        let start = at + skipped + 1;
        let string = until_quote(&text[start..]);
        at = start + string.len() + 1;

        if text.get(at..).is_some_and(|rest| rest.trim_start().starts_with(':')) {
            field = string;
        } else if string.len() >= MIN_IMAGE_BYTES
            && FIELDS.contains(&field)
            && STARTS.iter().any(|start| string.starts_with(start))
        {
            images.places.push(start..start + string.len());
            images.first_of_newest = before_message;
        }
    }
    images
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const MOST: usize = 32_000;

    fn shrunk(body: &Value) -> Option<Value> {
        let mut bytes = body.to_string().into_bytes();
        let fits = bytes.len() <= MOST || leave_out(&mut bytes, MOST);
        assert_eq!(fits, bytes.len() <= MOST);
        fits.then(|| serde_json::from_slice(&bytes).unwrap())
    }

    #[test]
    fn a_growing_conversation_loses_its_oldest_images_in_few_steps() {
        let image = json!({ "image_url": format!("data:image/png;base64,{}", "A".repeat(3000)) });
        let left_out = |count: usize| {
            let body = shrunk(&json!(vec![&image; count])).unwrap();
            let images = body.as_array().unwrap();
            let marks = images.iter().take_while(|one| one["image_url"] == LEFT_OUT).count();
            assert!(images[marks..].iter().all(|one| *one == image) && count - marks >= count.min(5));
            marks
        };

        let mut counts: Vec<_> = (1..=40).map(left_out).collect();
        counts.dedup();
        assert_eq!(counts, [0, 5, 10, 15, 21, 26, 31]);
    }

    #[test]
    fn a_step_spares_the_images_of_the_last_message() {
        let data = format!("iVBOR{}", "A".repeat(3000));
        let url = format!("data:image/png;base64,{data}");
        let with_parts = |part: Value, count| json!({ "role": "user", "content": vec![part; count] });
        let protocols: [&dyn Fn(usize) -> Value; 3] = [
            &|count| with_parts(json!({ "image_url": { "url": url }, "text": "]}" }), count),
            &|count| with_parts(json!({ "source": { "data": data } }), count),
            &|count| json!({ "role": "user", "images": vec![&data; count] }),
        ];

        for message in protocols {
            let body = shrunk(&json!({ "messages": [message(3), message(9)], "model": "a" })).unwrap();
            assert_eq!(body["messages"][0].to_string().matches(LEFT_OUT).count(), 3);
            assert_eq!(body["messages"][1], message(9));
        }
    }

    #[test]
    fn the_images_of_every_protocol_give_way_and_text_does_not() {
        let data = format!("iVBOR{}", "A".repeat(MOST));
        let url = format!("data:image/png;base64,{data}");
        for body in [
            json!({ "image_url": { "url": url } }),
            json!({ "source": { "media_type": "image/png", "data": data } }),
            json!({ "content": "\"é\\", "images": [data, data] }),
        ] {
            assert!(shrunk(&body).is_some_and(|body| body.to_string().contains(LEFT_OUT)));
        }
        for body in [
            json!({ "content": url }),
            json!({ "data": "a".repeat(MOST) }),
            json!({ "url": url, "text": data }),
        ] {
            assert_eq!(shrunk(&body), None);
        }
    }
}
