//! Finds the address to which LiteLLM sends an entry's requests. An entry whose address is in doubt is not imported.

use serde_json::{Map, Value};

use super::{COMPATIBLE, Import, OLLAMA, OLLAMA_ADDRESS, PROVIDERS, is_openai_model};
use crate::server_address;

/// In order of precedence.
pub(super) const ADDRESS_FIELDS: [&str; 2] = ["base_url", "api_base"];
/// Providers that LiteLLM serves with its OpenAI client's settings.
const OPENAI_FAMILY: [&str; 3] = ["openai", "custom_openai", "text-completion-openai"];
const CREDENTIAL_FIELD: &str = "litellm_credential_name";

/// Variables that replace a provider's address in LiteLLM, in order of precedence.
fn address_variables(provider: &str) -> Vec<String> {
    let names: &[&str] = match provider {
        _ if OPENAI_FAMILY.contains(&provider) => &["OPENAI_BASE_URL", "OPENAI_API_BASE"],
        "mistral" => &["MISTRAL_AZURE_API_BASE", "MISTRAL_API_BASE"],
        "fireworks_ai" => &["FIREWORKS_API_BASE", "FIREWORKS_AI_API_BASE"],
        "ollama_chat" => &["OLLAMA_API_BASE"],
        _ => return vec![format!("{}_API_BASE", provider.to_ascii_uppercase())],
    };
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn address_in(settings: &Value) -> Option<&Value> {
    let mut values = ADDRESS_FIELDS.into_iter().filter_map(|name| settings.get(name));
    values.find(|value| !value.is_null())
}

/// A setting that seems meant as an address: blank, misspelt or misplaced.
fn stray_address(entry: &Value) -> Option<&str> {
    let levels = [entry, &entry["litellm_params"], &entry["model_info"]];
    let settings = levels.into_iter().filter_map(Value::as_object).flatten();
    let mut names = settings.map(|(name, _)| name.as_str());
    names.find(|name| {
        let name = name.to_ascii_lowercase();
        let endings = ["base", "url", "endpoint", "host"];
        endings.iter().any(|ending| name.ends_with(ending)) || name.contains("credential_name")
    })
}

/// An entry's address.
pub(super) struct Address {
    pub(super) url: String,
    /// Whether it came from the provider's variable, so that LiteLLM sends the provider's key there.
    pub(super) is_from_variable: bool,
}

impl Import<'_> {
    /// A variable as LiteLLM sees it: the file's `environment_variables` replace those of the process.
    fn environment(&self, name: &str) -> Option<String> {
        let value = match &self.file["environment_variables"][name] {
            Value::Null => (self.outside.variable)(name),
            Value::String(text) => match text.strip_prefix("os.environ/") {
                Some(other) => (self.outside.variable)(other),
                None => Some(text.clone()),
            },
            other => Some(other.to_string()),
        };
        value.filter(|value| !value.is_empty())
    }

    /// A text or number as text, with `os.environ/NAME` expanded.
    pub(super) fn expanded(&self, value: &Value) -> Result<String, String> {
        match value {
            Value::String(text) => match text.trim().strip_prefix("os.environ/") {
                Some(name) => self.environment(name).ok_or_else(|| {
                    format!("is in the variable {name}, which is not set here: set it, and import again")
                }),
                None => Ok(text.trim().to_owned()),
            },
            Value::Number(number) => Ok(number.to_string()),
            _ => Err("is neither text nor a number".to_owned()),
        }
    }

    /// The entry, with its named credential filling the parameters that it lacks.
    pub(super) fn with_credential(&self, entry: &Value) -> Result<Value, String> {
        let mut entry = entry.clone();
        let params = entry.get_mut("litellm_params").and_then(Value::as_object_mut);
        let params = params.ok_or("has no litellm_params")?;
        let Some(name) = params.remove(CREDENTIAL_FIELD).filter(|name| !name.is_null()) else {
            return Ok(entry);
        };
        let name = self.expanded(&name).map_err(|why| format!("its credential {why}"))?;
        for (field, value) in self.credential(&name)? {
            if params.get(field).is_none_or(Value::is_null) {
                params.insert(field.clone(), value.clone());
            }
        }
        Ok(entry)
    }

    fn credential(&self, name: &str) -> Result<&Map<String, Value>, String> {
        let list = self.file["credential_list"].as_array().into_iter().flatten();
        let mut named = list.filter(|one| one["credential_name"] == name);
        let values = named.next().and_then(|one| one["credential_values"].as_object());
        values.ok_or_else(|| {
            format!(
                "its credential `{name}` is not in credential_list, so its address is unknown: write api_base and api_key into the entry"
            )
        })
    }

    pub(super) fn address(
        &mut self,
        at: &str,
        entry: &Value,
        provider: &str,
        model: &str,
    ) -> Result<Address, String> {
        let of_provider = PROVIDERS.iter().find(|(name, ..)| *name == provider);
        let is_ollama = OLLAMA.contains(&provider);
        if of_provider.is_none() && !is_ollama && !COMPATIBLE.contains(&provider) {
            return Err(format!(
                "`{provider}` is not OpenAI-compatible: keep LiteLLM in front of it, and configure that as a cloud"
            ));
        }
        let own = address_in(&entry["litellm_params"]);
        if let (None, Some(name)) = (own, stray_address(entry)) {
            return Err(format!("has `{name}`, but no address: write it as litellm_params.api_base"));
        }
        let defaults = &self.file["router_settings"]["default_litellm_params"];
        if own.is_none() && !defaults[CREDENTIAL_FIELD].is_null() {
            return Err("its address may be in the credential of default_litellm_params: write its api_base"
                .to_owned());
        }
        let configured = own.or(address_in(defaults));
        let general = address_in(&self.file["litellm_settings"]);
        if configured.is_none() && general.is_some() && !OPENAI_FAMILY.contains(&provider) {
            return Err(format!(
                "the api_base of litellm_settings may not be meant for `{provider}`: write its own api_base"
            ));
        }
        let (url, source, is_from_variable) = match configured.or(general) {
            Some(value) => {
                let url = self.expanded(value).map_err(|why| format!("its address {why}"))?;
                (url, "the file's general api_base".to_owned(), false)
            }
            None => match self.address_of_variable(provider)? {
                Some((name, url)) => (url, format!("the variable {name}"), true),
                None => {
                    let usual = of_provider.map(|(_, url, _)| *url);
                    let usual = usual.or(is_ollama.then_some(OLLAMA_ADDRESS));
                    // `openai/` is also the prefix for any compatible server.
                    let usual = usual.filter(|_| provider != "openai" || is_openai_model(model));
                    let url = usual
                        .ok_or(format!("the file does not say where `{model}` is: write its api_base"))?;
                    (url.to_owned(), "its provider's default".to_owned(), false)
                }
            },
        };
        let url = checked(&url, is_ollama)?;
        if own.is_none() {
            self.changed.push(format!("{at}: has no api_base, and goes to {url} by {source}"));
        }
        Ok(Address { url, is_from_variable })
    }

    /// The provider's address variable that is set, and its value.
    fn address_of_variable(&self, provider: &str) -> Result<Option<(String, String)>, String> {
        for name in address_variables(provider) {
            let is_declared = !self.file["environment_variables"][&name].is_null();
            match self.environment(&name) {
                Some(url) => return Ok(Some((name, url))),
                None if is_declared => {
                    return Err(format!("its address is in the variable {name}, which has no value here"));
                }
                None => {}
            }
        }
        Ok(None)
    }
}

/// The URL as a cloud's `url`. An invalid one is not shown, since it may hold a key.
fn checked(url: &str, is_ollama: bool) -> Result<String, String> {
    if url.contains(['$', '{', '<']) || server_address(url, true).is_err() {
        return Err(
            "its address is not http(s)://HOST[:PORT]/PATH, without placeholder, user or query".to_owned()
        );
    }
    let url = url.trim_end_matches('/');
    Ok(if is_ollama { format!("{}/v1", url.trim_suffix("/v1")) } else { url.to_owned() })
}
