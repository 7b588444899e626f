//! Bodies of `/infill`. Fields that only tune llama-server, such as `id_slot`, are accepted and have no effect.

use std::time::Duration;

use pomona_common::{Failure, limits};
use pomona_text::{ContextFile, EditorContext, Fill};
use serde_json::{Map, Value};

use super::InfillFormat;
use crate::protocols::llama_sampling;
use crate::request::completion::{CompletionRequest, Prompt, Protocol};
use crate::request::field_names;
use crate::request::fields::{
    boolean, integer, list, missing, number, object, refuse, text, unsupported, wrong_type,
};
use crate::request::line_limits::LineLimits;

/// Fields that would change the answer and are not offered.
const REFUSED: [&str; 5] = ["dry_multiplier", "dynatemp_range", "json_schema", "n_probs", "xtc_probability"];
const MAX_INTEGER: i64 = 1 << 24;

pub(crate) fn parse(body: &[u8]) -> Result<(CompletionRequest, InfillFormat), Failure> {
    let fields = object(body)?;
    refuse(&fields, &REFUSED)?;
    // Its default is -1.
    if number(&fields, "top_n_sigma")?.is_some_and(|sigma| sigma > 0.0) {
        return Err(unsupported("top_n_sigma", "`top_n_sigma` is not supported"));
    }
    let model = text(&fields, "model")?.unwrap_or_default();
    let either = |name: &str, alias: &str, min: i64, max: i64| {
        Ok::<_, Failure>(integer(&fields, name, min, max)?.or(integer(&fields, alias, min, max)?))
    };
    let length = either("n_predict", "max_tokens", -1, MAX_INTEGER)?;
    let time_ms = integer(&fields, "t_max_predict_ms", -1, MAX_INTEGER)?.filter(|ms| *ms > 0);
    let mut request = CompletionRequest {
        max_tokens: length.map_or(Some(limits::SHORT_MAX_TOKENS), |length| u32::try_from(length).ok()),
        has_default_length: length.is_none(),
        has_unlimited_length: length == Some(-1),
        ignore_eos: boolean(&fields, "ignore_eos")?.unwrap_or(false),
        line_limits: LineLimits {
            indent: integer(&fields, "n_indent", 0, MAX_INTEGER)?.unwrap_or(0) as usize,
            time: time_ms.map(|ms| Duration::from_millis(ms as u64)),
        },
        choices: either("n_cmpl", "n", 1, limits::CHOICES.into())?.unwrap_or(1) as u32,
        stream: boolean(&fields, "stream")?.unwrap_or(false),
        ..CompletionRequest::new(model, vec![Prompt::Fill(fill(&fields)?)])
    };
    llama_sampling::apply(&mut request, &fields)?;
    field_names::apply(&fields, Protocol::Infill, &[], &mut request)?;
    Ok((request, InfillFormat::new(response_fields(&fields)?)))
}

fn fill(fields: &Map<String, Value>) -> Result<Fill, Failure> {
    let required = |name: &str| text(fields, name)?.ok_or_else(|| missing(name));
    let file = |item: &Value| {
        let name = item.get("filename").map_or(Some("tmp"), Value::as_str)?;
        Some(ContextFile { name: name.to_owned(), text: item["text"].as_str()?.to_owned() })
    };
    let files = list(fields, "input_extra", limits::FILL_FILES)?;
    let files: Option<Vec<ContextFile>> = files.iter().map(file).collect();
    let expected = "a list of objects with the strings `text` and `filename`";
    Ok(Fill {
        prefix: required("input_prefix")?,
        suffix: required("input_suffix")?,
        context: Some(EditorContext {
            line: text(fields, "prompt")?.unwrap_or_default(),
            files: files.ok_or_else(|| wrong_type("input_extra", expected))?,
        }),
    })
}

fn response_fields(fields: &Map<String, Value>) -> Result<Vec<String>, Failure> {
    let names = list(fields, "response_fields", limits::FILL_RESPONSE_FIELDS)?;
    let names: Option<Vec<String>> = names.iter().map(|name| name.as_str().map(str::to_owned)).collect();
    names.ok_or_else(|| wrong_type("response_fields", "a list of strings"))
}
