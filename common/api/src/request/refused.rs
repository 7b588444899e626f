//! Fields of other servers that constrain an answer or ask for data, and that Pomona cannot obey. Every protocol refuses
//! them by name. Mere hints for sampling, such as `typical_p`, are not among them.

use pomona_common::Failure;
use serde_json::{Map, Value};

use crate::request::fields::{asks, unsupported};

/// Each name, with what to do instead.
const REFUSED: [(&str, &str); 29] = [
    ("adapters", ONE_MODEL),
    ("lora", ONE_MODEL),
    ("lora_path", ONE_MODEL),
    ("bad_words", "forbid tokens with `logit_bias`"),
    ("banned_strings", "forbid tokens with `logit_bias`"),
    ("allowed_token_ids", FORMAT),
    ("grammar", FORMAT),
    ("guided_grammar", FORMAT),
    ("ebnf", FORMAT),
    ("regex", FORMAT),
    ("structural_tag", FORMAT),
    ("logits_processors", FORMAT),
    ("stop_token_ids", "put the tokens' texts into `stop`"),
    ("stop_regex", "use `stop`"),
    ("include_stop_str_in_output", LEAVE_OUT),
    ("no_stop_trim", LEAVE_OUT),
    ("min_new_tokens", LEAVE_OUT),
    ("truncate_prompt_tokens", "shorten the prompt in the client"),
    ("functions", "use `tools`"),
    ("web_search_options", "give the model a search tool that the client runs"),
    ("audio", "answers are text"),
    ("cache_salt", "use separate API keys, which share no cache"),
    ("chat_template", "apply it in the client, and use `/v1/completions`"),
    ("documents", "put their texts into a message"),
    ("prompt_embeds", "send the prompt as text or token ids"),
    ("return_logprob", "use `logprobs`"),
    ("return_token_ids", LEAVE_OUT),
    ("return_tokens_as_token_ids", LEAVE_OUT),
    ("return_hidden_states", LEAVE_OUT),
];
const ONE_MODEL: &str = "merge the adapter into its model, and pull the result";
const FORMAT: &str = "use a JSON schema, `guided_choice` or `guided_regex`";
const LEAVE_OUT: &str = "leave it out";

/// # Errors
/// A refused field is neither null nor empty.
pub(crate) fn check(fields: &Map<String, Value>) -> Result<(), Failure> {
    // OpenAI's default search is asked for with `{}`.
    let is_empty =
        |name: &str| fields[name].as_object().is_some_and(Map::is_empty) && name != "web_search_options";
    let is_set = |name: &str| asks(fields, name) && !is_empty(name);
    if let Some((name, remedy)) = REFUSED.iter().find(|(name, _)| is_set(name)) {
        return Err(unsupported(name, &format!("`{name}` is not supported: {remedy}")));
    }

    // Load generators send both, and no end token can come before `min_tokens` then.
    if is_set("min_tokens") && fields.get("ignore_eos").is_none_or(|ignores| *ignores != true) {
        return Err(unsupported("min_tokens", "`min_tokens` is supported only beside `ignore_eos: true`"));
    }
    // With as many candidates as answers, none is dropped.
    let count = |name: &str| fields.get(name).and_then(Value::as_f64).unwrap_or(1.0);
    if count("best_of") > count("n") {
        return Err(unsupported("best_of", "a `best_of` above `n` is not supported"));
    }

    let modalities = fields.get("modalities").filter(|_| is_set("modalities"));
    let kinds = modalities
        .map_or(&[][..], |value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    if kinds.iter().any(|kind| !kind.as_str().is_some_and(|kind| kind.eq_ignore_ascii_case("text"))) {
        return Err(unsupported(
            "modalities",
            "`modalities` other than `text` are not supported: answers are text",
        ));
    }
    Ok(())
}
