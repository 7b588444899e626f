//! llama.cpp's sampling fields and stop strings, which `/infill` and Ollama's `options` share.

use pomona_common::Failure;
use serde_json::{Map, Value};

use crate::request::completion::{CompletionRequest, said, sampling, stops};
use crate::request::fields::{integer, number, unsupported};

/// Sampling options that have the same name in all protocols.
const SHARED: [&str; 5] = ["temperature", "top_p", "top_k", "min_p", "logit_bias"];
/// llama.cpp's name, the name here, and the value that turns the penalty off.
const PENALTIES: [(&str, &str, f32); 3] = [
    ("repeat_penalty", "repetition_penalty", 1.0),
    ("presence_penalty", "presence_penalty", 0.0),
    ("frequency_penalty", "frequency_penalty", 0.0),
];
/// Samplers that the engine lacks, with the value that turns each off.
const MISSING_SAMPLERS: [(&str, f32); 3] = [("mirostat", 0.0), ("tfs_z", 1.0), ("typical_p", 1.0)];
/// The default of `repeat_last_n`, which many clients send with every request.
const DEFAULT_WINDOW: i64 = 64;

pub(crate) fn apply(request: &mut CompletionRequest, options: &Map<String, Value>) -> Result<(), Failure> {
    for (name, off) in MISSING_SAMPLERS {
        if number(options, name)?.is_some_and(|value| value != off) {
            let text = format!("`{name}` is not supported: omit it, or set it to {off}");
            return Err(unsupported(name, &text));
        }
    }
    let mut renamed = penalties(options)?;
    let shared = options.iter().filter(|(name, _)| SHARED.contains(&name.as_str()));
    renamed.extend(shared.map(|(name, value)| (name.clone(), value.clone())));
    request.sampling = sampling(&renamed)?;
    request.said = said(&renamed);
    // -1 asks for a random seed.
    if let Some(seed) = integer(options, "seed", i64::MIN, i64::MAX)?.filter(|seed| *seed != -1) {
        (request.sampling.seed, request.seeded) = (seed as u64, true);
    }
    request.stops = stops(options, "stop")?;
    Ok(())
}

/// The penalties under their names here. The engine has no window for them.
fn penalties(options: &Map<String, Value>) -> Result<Map<String, Value>, Failure> {
    let window = integer(options, "repeat_last_n", -1, i64::MAX)?.unwrap_or(DEFAULT_WINDOW);
    let mut renamed = Map::new();
    for (name, own, off) in PENALTIES {
        let value = match number(options, name)? {
            _ if window == 0 => Value::from(off),
            Some(value) if value != off && window > 0 && window != DEFAULT_WINDOW => {
                let text = format!(
                    "`repeat_last_n` is not supported with `{name}`, which has no window here: omit it, or set it to -1"
                );
                return Err(unsupported("repeat_last_n", &text));
            }
            Some(_) => options[name].clone(),
            None => continue,
        };
        renamed.insert(own.to_owned(), value);
    }
    Ok(renamed)
}
