//! Translates fill-in-the-middle requests for an adopted server.
//!
//! They arrive as OpenAI's `prompt` and `suffix`. Those of `/infill` also have `input_extra`, and may be shortened.

use std::time::Duration;

use pomona_common::{ModelName, TextPrompt, TextRequest, limits};
use pomona_upstream::{Client, Piece, UpstreamError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::capacity::is_macmlx;

/// Words in the suffix of the probe: far more tokens than a template adds.
const PROBE_WORDS: usize = 128;
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of a token of code, on the low side.
const TOKEN_BYTES: usize = 3;

/// The way in which a server takes the text after the cursor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FillSupport {
    /// It honours OpenAI's `suffix`, or refuses it by itself.
    #[default]
    Suffix,
    /// llama-server's `/infill`.
    Infill,
    /// It accepts `suffix`, and answers without it.
    Ignored,
}

/// Sends a long suffix, and looks for it in the server's count of tokens.
pub async fn probe(client: &Client, name: ModelName, there: &str) -> FillSupport {
    // macMLX ignores `suffix`, and streams no count that would show it.
    if is_macmlx(client).await {
        return FillSupport::Ignored;
    }

    let mut ask = TextRequest::new(name, TextPrompt::Text("a".to_owned()), 1);
    let body = json!({ "prompt": "a", "suffix": " b".repeat(PROBE_WORDS), "max_tokens": 1 });
    ask.body = Some(body.to_string().into());
    let counted = async {
        let mut answer = client.turn(2)?.ask(&ask, there).await?;
        while let Some(piece) = answer.next().await? {
            if let Piece::End { usage, .. } = piece {
                return Ok(usage);
            }
        }
        Err(UpstreamError::BrokeOff)
    };
    match tokio::time::timeout(PROBE_TIMEOUT, counted).await {
        Ok(Ok(Some(usage))) if (1..PROBE_WORDS as u64 / 2).contains(&usage.prompt) => FillSupport::Ignored,
        _ => FillSupport::Suffix,
    }
}

/// The body as a server with `context` tokens takes it; `None` if it would ignore the suffix.
pub(super) fn translate(mut body: Map<String, Value>, support: FillSupport, context: u32) -> Option<Value> {
    let (prefix, suffix) = (body.remove("prompt")?, body.remove("suffix")?);
    let (prefix, suffix) = (prefix.as_str()?, suffix.as_str()?);
    let files = body.remove("input_extra");
    let mut body = Value::Object(body);
    match (support, files) {
        (FillSupport::Ignored, _) => return None,
        (FillSupport::Infill, None) => {
            body["input_prefix"] = prefix.into();
            body["input_suffix"] = suffix.into();
        }
        (FillSupport::Infill, Some(files)) => {
            // The server keeps the last tokens of the prefix. With the line in it, each keystroke would miss the cache.
            let (lines, line) = prefix.split_at(prefix.rfind('\n').map_or(0, |at| at + 1));
            body["input_prefix"] = lines.into();
            body["prompt"] = line.into();
            body["input_suffix"] = suffix.into();
            body["input_extra"] = files;
        }
        (FillSupport::Suffix, files) => {
            let (prefix, suffix) = match files {
                Some(files) => shortened(&files, prefix, suffix, context),
                None => (prefix.to_owned(), suffix),
            };
            body["prompt"] = prefix.into();
            // Without a suffix, Ollama would apply its chat template.
            body["suffix"] = if suffix.is_empty() { "\n" } else { suffix }.into();
        }
    }
    Some(body)
}

/// Cuts an editor's prompt by bytes, and puts the newest files that fit before the prefix.
fn shortened<'a>(files: &Value, prefix: &str, suffix: &'a str, context: u32) -> (String, &'a str) {
    let room = (context - limits::SHORT_MAX_TOKENS.min(context / 4)) as usize * TOKEN_BYTES;
    let quarter = (room.min(limits::FILL_CURSOR_TOKENS * TOKEN_BYTES) / 4).max(1);
    // In coarse steps, so that consecutive keystrokes share a cached prefix.
    let start = prefix.len().saturating_sub(3 * quarter).next_multiple_of(quarter);
    let mut left = room.saturating_sub(4 * quarter);
    let newest = files.as_array().into_iter().flatten().rev().map_while(|file| {
        let text = format!("{}\n\n", file["text"].as_str()?);
        left = left.checked_sub(text.len())?;
        Some(text)
    });
    let mut parts: Vec<String> = newest.collect();
    parts.reverse();
    parts.push(prefix[prefix.ceil_char_boundary(start)..].to_owned());
    (parts.concat(), &suffix[..suffix.floor_char_boundary(quarter)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(body: &Value, support: FillSupport) -> Option<Value> {
        let mut ask = TextRequest::new("m".parse().unwrap(), TextPrompt::Text(String::new()), 9);
        ask.body = Some(body.to_string().into());
        translate(pomona_api::fill_body(&ask)?, support, 4096)
    }

    #[test]
    fn each_kind_of_server_gets_its_own_fields() {
        let plain = json!({ "prompt": "a\nb", "suffix": "c", "max_tokens": 5 });
        let files = json!([{ "filename": "f", "text": "x" }]);
        let editor = json!({ "prompt": "a\nb", "suffix": "", "input_extra": files });
        for (body, support, expected) in [
            (&plain, FillSupport::Suffix, Some(plain.clone())),
            (&plain, FillSupport::Ignored, None),
            (
                &plain,
                FillSupport::Infill,
                Some(json!({ "input_prefix": "a\nb", "input_suffix": "c", "max_tokens": 5 })),
            ),
            (&editor, FillSupport::Suffix, Some(json!({ "prompt": "x\n\na\nb", "suffix": "\n" }))),
            (
                &editor,
                FillSupport::Infill,
                Some(
                    json!({ "input_prefix": "a\n", "prompt": "b", "input_suffix": "", "input_extra": files }),
                ),
            ),
            (&json!({ "messages": [{ "suffix": 1 }] }), FillSupport::Suffix, None),
        ] {
            assert_eq!(translated(body, support), expected, "{support:?}: {body}");
        }
    }

    #[test]
    fn long_editor_prompt_is_cut_in_coarse_steps() {
        let file: String = (0..3000).map(|nth| format!("é{nth}\n")).collect();
        let files = json!([{ "text": "old".repeat(1000) }, { "text": "new".repeat(500) }]);
        let (before, suffix) = shortened(&files, &file, &file, 4096);
        assert!(before.starts_with("new") && before.ends_with("é2999\n") && file.starts_with(suffix));
        assert!(before.len() + suffix.len() <= 3072 * TOKEN_BYTES);
        let (after, _) = shortened(&files, &format!("{file}typed"), &file, 4096);
        assert_eq!(after, before + "typed");
    }
}
