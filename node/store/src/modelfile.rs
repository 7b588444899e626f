//! The `SYSTEM`, `MESSAGE` and `PARAMETER` lines of an Ollama model, which become the defaults of its import.

use std::fs;
use std::path::Path;

use pomona_common::{ChatDefaults, SamplingDefaults, limits};
use serde::Deserialize;
use serde_json::Value;

use crate::template::{TEMPLATE_FILE, template_of};
use crate::{StoreError, generation_config, import, text};

/// Ollama's name of a penalty, its name here, and the value that turns it off.
const PENALTIES: [(&str, &str, f64); 3] = [
    ("repeat_penalty", "repetition_penalty", 1.0),
    ("presence_penalty", "presence_penalty", 0.0),
    ("frequency_penalty", "frequency_penalty", 0.0),
];

/// The parameters besides [`PENALTIES`] that have their effect here.
const IMPORTED: [&str; 7] = ["temperature", "top_p", "top_k", "min_p", "stop", "num_predict", "seed"];
/// The number of latest tokens that Ollama's penalties look at: 64 by default, 0 for none, and -1 for all.
const WINDOW: &str = "repeat_last_n";
/// Ollama's `TEMPLATE` for a model that is left to its file's own.
const PLAIN_TEMPLATE: &str = "{{.Prompt}}";

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Modelfile {
    sampling: SamplingDefaults,
    chat: ChatDefaults,
    left_out: Vec<String>,
}

#[derive(Deserialize)]
struct Example {
    role: String,
    #[serde(default)]
    content: String,
}

impl Modelfile {
    /// Reads the layers of a manifest; `Null` stands for an absent one.
    ///
    /// # Errors
    /// A value is one that no request could have.
    pub fn new(system: String, template: &str, parameters: &Value, messages: &Value) -> Result<Self, String> {
        let messages =
            Option::<Vec<Example>>::deserialize(messages).map_err(|error| format!("MESSAGE: {error}"))?;
        let stop = Option::<Vec<String>>::deserialize(&parameters["stop"]);
        let stop = stop.map_err(|error| format!("PARAMETER stop: {error}"))?.unwrap_or_default();
        if stop.len() > limits::STOP_STRINGS || stop.iter().any(|text| text.len() > limits::STOP_STRING_BYTES)
        {
            let (count, bytes) = (limits::STOP_STRINGS, limits::STOP_STRING_BYTES);
            return Err(format!("PARAMETER stop: the limit is {count} strings of {bytes} bytes"));
        }

        // Negative values ask for no limit, and for a random seed.
        let max_tokens = parameters["num_predict"].as_u64().and_then(|tokens| u32::try_from(tokens).ok());
        let chat = ChatDefaults {
            system,
            messages: messages.into_iter().flatten().map(|example| (example.role, example.content)).collect(),
            stop,
            max_tokens: max_tokens.filter(|tokens| *tokens > 0),
            seed: parameters["seed"].as_u64(),
        };
        Ok(Self { sampling: sampling(parameters)?, chat, left_out: left_out(template, parameters) })
    }

    /// A sentence for each part that the import lacks.
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// Writes the defaults into a folder that was just imported. Without any, its files stay as they are.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn write_into(&self, folder: &Path) -> Result<(), StoreError> {
        if !self.sampling.is_empty() {
            // A single value in the file would hide all of its family's.
            let all = self.sampling.clone().or(generation_config::sampling_defaults(folder)?);
            let mut config = generation_config::read(folder)?;
            all.fields().for_each(|field| config[field] = all.get(field).into());
            import::write_json(&folder.join(generation_config::FILE), &config)?;
        }

        if self.chat != ChatDefaults::default() {
            let template = template_of(folder, &text::optional_json(&folder.join("tokenizer_config.json"))?)?;
            let file = folder.join(TEMPLATE_FILE);
            fs::write(&file, self.chat.before(&template)).map_err(StoreError::io(&file))?;
        }
        Ok(())
    }
}

fn sampling(parameters: &Value) -> Result<SamplingDefaults, String> {
    let number = |name: &str| parameters[name].as_f64();
    let shared = [
        ("temperature", number("temperature")),
        // As in requests, 0 means the likeliest token, and -1 no limit.
        ("top_p", number("top_p").map(|share| share.max(f32::MIN_POSITIVE.into()))),
        ("top_k", number("top_k").map(|count| count.max(0.0))),
        ("min_p", number("min_p")),
    ];
    let penalties = PENALTIES.map(|(name, field, off)| {
        let value = number(name).filter(|_| !needs_window(parameters, name, off));
        (field, if parameters[WINDOW] == 0 { Some(off) } else { value })
    });

    let mut sampling = SamplingDefaults::default();
    for (field, value) in shared.into_iter().chain(penalties) {
        if let Some(value) = value {
            sampling.set(field, value).map_err(|why| format!("a PARAMETER is out of range ({why})"))?;
        }
    }
    Ok(sampling)
}

/// Whether a penalty is meant for the latest tokens only. Pomona's penalties have no window, and would keep a model from
/// copying what stands earlier.
fn needs_window(parameters: &Value, penalty: &str, off: f64) -> bool {
    let is_on = parameters[penalty].as_f64().is_some_and(|value| value != off);
    is_on && !matches!(parameters[WINDOW].as_i64(), Some(-1 | 0))
}

fn left_out(template: &str, parameters: &Value) -> Vec<String> {
    let mut sentences = Vec::new();
    if !matches!(template.replace(char::is_whitespace, "").as_str(), "" | PLAIN_TEMPLATE) {
        sentences.push(
            "the Modelfile's TEMPLATE is left out, so chats use the GGUF file's own template, and fail if it has none: \
             the header `x-pomona-show-prompt: true` shows a request's prompt"
                .to_owned(),
        );
    }
    for (name, field, _) in PENALTIES.iter().filter(|(name, _, off)| needs_window(parameters, name, *off)) {
        sentences.push(format!(
            "the Modelfile's {name} is left out, because Ollama applies it to the last {} tokens, and Pomona has no \
             such window: a request's own `{field}` still applies",
            parameters[WINDOW].as_i64().unwrap_or(64)
        ));
    }

    let is_known = |name: &str| {
        name == WINDOW || IMPORTED.contains(&name) || PENALTIES.iter().any(|(penalty, ..)| *penalty == name)
    };
    let names = parameters.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let others = Vec::from_iter(names.filter(|name| !is_known(name)));
    if !others.is_empty() {
        sentences.push(format!("these PARAMETER lines of the Modelfile are left out: {}", others.join(", ")));
    }
    sentences
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn imported(system: &str, parameters: &Value) -> (SamplingDefaults, String) {
        let folder = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("config.json", json!({ "model_type": "gemma3_text" })),
            ("tokenizer_config.json", json!({ "chat_template": "{{ messages }}" })),
            (generation_config::FILE, json!({ "eos_token_id": [1] })),
        ] {
            fs::write(folder.path().join(name), content.to_string()).unwrap();
        }
        Modelfile::new(system.to_owned(), "", parameters, &Value::Null)
            .unwrap()
            .write_into(folder.path())
            .unwrap();

        assert_eq!(generation_config::read(folder.path()).unwrap()["eos_token_id"], json!([1]));
        let template = template_of(folder.path(), &json!({ "chat_template": "{{ messages }}" })).unwrap();
        (generation_config::sampling_defaults(folder.path()).unwrap(), template)
    }

    #[test]
    fn parameters_go_before_the_familys_values_and_the_rest_before_the_template() {
        let parameters = json!({ "temperature": 0.25, "repeat_penalty": 1.5, "repeat_last_n": -1, "stop": ["END"], "num_predict": 9 });
        let (sampling, template) = imported("Be a pirate.", &parameters);

        let values = ["temperature", "repetition_penalty", "top_k"].map(|field| sampling.get(field));
        assert_eq!(values, [Some(0.25), Some(1.5), Some(64.0)]);
        let (system, stop) = ("Be a pirate.".to_owned(), vec!["END".to_owned()]);
        let expected = ChatDefaults { system, stop, max_tokens: Some(9), ..ChatDefaults::default() };
        assert_eq!(ChatDefaults::split(&template), (expected, "{{ messages }}"));
    }

    #[test]
    fn the_runners_parameters_and_neutral_values_change_nothing() {
        let parameters = json!({ "num_ctx": 8192, "num_predict": -1, "seed": -1, "stop": [] });
        assert_eq!(imported("", &parameters), imported("", &Value::Null));
        assert_eq!(imported("", &parameters).1, "{{ messages }}");
    }

    #[test]
    fn a_value_that_no_request_could_have_is_named() {
        for (parameters, name) in
            [(json!({ "temperature": 9 }), "temperature"), (json!({ "stop": [1] }), "stop")]
        {
            let error = Modelfile::new(String::new(), "", &parameters, &Value::Null).unwrap_err();
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn a_penalty_is_imported_only_if_it_needs_no_window() {
        for (name, field, off) in PENALTIES {
            for (value, window, imported, is_named) in [
                (1.5, json!(null), None, true),
                (1.5, json!(256), None, true),
                (1.5, json!(-1), Some(1.5), false),
                (1.5, json!(0), Some(off), false),
                (off, json!(null), Some(off), false),
            ] {
                let parameters = json!({ name: value, WINDOW: window });
                let read = Modelfile::new(String::new(), "", &parameters, &Value::Null).unwrap();
                assert_eq!(read.sampling.get(field), imported, "{parameters}");
                assert_eq!(read.left_out().concat().contains(name), is_named, "{parameters}");
            }
        }
    }

    #[test]
    fn only_what_has_no_effect_is_named_as_left_out() {
        let named = left_out("### Question: {{ .Prompt }}", &json!({ "num_ctx": 8192, "top_k": 5 })).concat();
        assert!(named.contains("TEMPLATE") && named.ends_with("left out: num_ctx"), "{named}");
        for template in ["", "{{ .Prompt }}\n"] {
            assert_eq!(left_out(template, &json!({ "temperature": 0.2, "stop": [] })), [""; 0]);
        }
    }
}
