//! Python writes infinite numbers as `Infinity`, which JSON lacks. Nemotron's `config.json` has one.

const INFINITY: &[u8] = b"Infinity";
/// Infinite as f32. It is as long as that word, so errors keep their columns.
const HUGE: &[u8] = b"1.0e+300";

/// Replaces each `Infinity` outside of strings by a huge number.
pub(crate) fn to_standard(mut json: Vec<u8>) -> Vec<u8> {
    let (mut is_in_string, mut at) = (false, 0);
    while at < json.len() {
        match json[at] {
            b'"' => is_in_string = !is_in_string,
            b'\\' => at += 1,
            _ if !is_in_string && json[at..].starts_with(INFINITY) => {
                json[at..at + HUGE.len()].copy_from_slice(HUGE);
            }
            _ => {}
        }
        at += 1;
    }
    json
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    #[test]
    fn infinity_becomes_a_number_except_in_strings() -> Result<(), serde_json::Error> {
        let written = br#"{"a\"": "Infinity\\", "limits": [-Infinity, Infinity]}"#;
        let read: Value = serde_json::from_slice(&super::to_standard(written.to_vec()))?;
        assert_eq!(read["a\""], json!("Infinity\\"));
        let limit = |nth: usize| read["limits"][nth].as_f64().map(|limit| limit as f32);
        assert_eq!([0, 1].map(limit), [Some(f32::NEG_INFINITY), Some(f32::INFINITY)]);
        Ok(())
    }
}
