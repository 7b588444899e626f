//! Imports a LiteLLM proxy's `config.yaml` as clouds: `model_list`, `fallbacks`, `rpm`, `tpm` and
//! `max_parallel_requests`, by LiteLLM's documentation of its configuration. Other settings are listed, not imported.
//! Keys in the file are not copied.

mod address;
mod keys;
mod numbers;
mod read;
mod written;

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{CloudName, ModelName, Money};
use serde_json::{Map, Value};

use self::address::ADDRESS_FIELDS;
use self::numbers::Pricing;
pub use self::read::Outside;
use self::read::{sections, with_included};
use self::written::{hint, name};

/// Providers whose own API is OpenAI's, and where it is.
const PROVIDERS: &[(&str, &str, &str)] = &[
    ("openai", "https://api.openai.com/v1", "OPENAI_API_KEY"),
    ("groq", "https://api.groq.com/openai/v1", "GROQ_API_KEY"),
    ("mistral", "https://api.mistral.ai/v1", "MISTRAL_API_KEY"),
    ("deepseek", "https://api.deepseek.com/v1", "DEEPSEEK_API_KEY"),
    ("together_ai", "https://api.together.xyz/v1", "TOGETHERAI_API_KEY"),
    ("openrouter", "https://openrouter.ai/api/v1", "OPENROUTER_API_KEY"),
    ("fireworks_ai", "https://api.fireworks.ai/inference/v1", "FIREWORKS_AI_API_KEY"),
    ("xai", "https://api.x.ai/v1", "XAI_API_KEY"),
];
/// Prefixes of servers that speak OpenAI's API wherever `api_base` says.
const COMPATIBLE: &[&str] = &[
    "openai_like",
    "openai",
    "hosted_vllm",
    "lm_studio",
    "litellm_proxy",
    "custom_openai",
    "text-completion-openai",
];
/// Prefixes of Ollama, whose `api_base` usually lacks `/v1`.
const OLLAMA: [&str; 2] = ["ollama", "ollama_chat"];
const OLLAMA_ADDRESS: &str = "http://localhost:11434";
/// Beginnings of names that OpenAI's models have. LiteLLM has a list of all.
const OPENAI_MODEL_PREFIXES: [&str; 8] =
    ["gpt-", "chatgpt-", "o1", "o3", "o4", "ft:gpt-", "text-embedding-", "davinci-"];
/// Price settings, in `litellm_params` or `model_info`.
const PRICES: [&str; 2] = ["input_cost_per_token", "output_cost_per_token"];
/// Limits of an entry.
const LIMITS: [&str; 3] = ["max_parallel_requests", "rpm", "tpm"];
/// Characters shown of a value.
const MAX_SHOWN_CHARS: usize = 80;

/// Result of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Imported {
    /// Sections for the configuration of coordinators.
    pub toml: String,
    /// Clouds in LiteLLM's order of preference. Those that answer with another model than requested, by the file's
    /// `fallbacks`, come last.
    pub clouds: Vec<CloudName>,
    /// Money for a month, where the file has a budget.
    pub monthly: Option<Money>,
    /// Settings that changed their meaning, in the user's terms.
    pub changed: Vec<String>,
    /// Settings not imported, and why.
    pub left: Vec<String>,
}

/// One entry of `model_list` that can be asked.
#[derive(Debug, Clone, PartialEq)]
struct Deployment {
    /// Name for clients: `model_name`.
    group: String,
    /// Name at the server.
    upstream_name: String,
    order: i64,
    pricing: Pricing,
}

/// Deployments with one address and one key.
#[derive(Debug, Clone, Default)]
struct Cloud {
    deployments: Vec<Deployment>,
    parallel: Option<u64>,
    rpm: Option<u64>,
    tpm: Option<u64>,
}

/// Address, and variable of the key, if it needs one.
type Place = (String, Option<String>);

struct Import<'a> {
    outside: &'a Outside<'a>,
    file: &'a Value,
    clouds: BTreeMap<Place, Cloud>,
    /// In the order of the file.
    places: Vec<Place>,
    /// The provider's name, for the cloud's.
    hints: BTreeMap<Place, String>,
    /// Variables for keys that stand in the file.
    variables: BTreeMap<String, String>,
    changed: Vec<String>,
    left: Vec<String>,
}

/// Reads a file; `names` are models of the cluster by the names that LiteLLM's clients use.
///
/// # Errors
/// It is not YAML, or not a configuration of LiteLLM, or includes a file that is not there.
pub fn import(
    text: &str,
    names: &BTreeMap<String, ModelName>,
    outside: &Outside<'_>,
) -> Result<Imported, String> {
    let file = Value::Object(with_included(sections(text)?, outside)?);
    let models = file.get("model_list").and_then(Value::as_array);
    let models = models.ok_or("not a LiteLLM configuration: it has no `model_list`")?;
    let mut import = Import {
        outside,
        file: &file,
        clouds: BTreeMap::new(),
        places: Vec::new(),
        hints: BTreeMap::new(),
        variables: BTreeMap::new(),
        changed: Vec::new(),
        left: Vec::new(),
    };
    for (i, entry) in models.iter().enumerate() {
        let at = format!("model_list[{i}]");
        if let Err(why) = import.deployment(&at, entry) {
            import.left.push(format!("{at}: {why}"));
        }
    }
    let mut monthly = None;
    let mut fallbacks = Vec::new();
    let others = file.as_object().into_iter().flatten();
    for (section, value) in
        others.filter(|(name, _)| !["model_list", "credential_list"].contains(&name.as_str()))
    {
        let Some(settings) = value.as_object() else {
            // Values are not shown: they may hold keys.
            import.left.push(format!("{section}: {}", reason(section)));
            continue;
        };
        for (name, value) in settings {
            let path = format!("{section}.{name}");
            match (section.as_str(), name.as_str()) {
                ("router_settings" | "litellm_settings", "fallbacks") => {
                    fallbacks.extend(import.fallbacks(&path, value));
                }
                ("litellm_settings", "max_budget") => monthly = import.budget(settings, value),
                ("litellm_settings", "budget_duration") if settings.contains_key("max_budget") => {}
                ("litellm_settings", "api_base") => {}
                ("environment_variables", _) => import.changed.push(format!(
                    "{path}: was not copied: if it is a key, set it where the coordinator runs"
                )),
                _ => import.left.push(format!("{path}: {}", reason(name))),
            }
        }
    }
    Ok(import.finish(&fallbacks, names, monthly))
}

/// Why a setting is not carried over.
fn reason(name: &str) -> &'static str {
    match name {
        "default_fallbacks" | "context_window_fallbacks" | "content_policy_fallbacks" => {
            "Pomona does not substitute another model for the requested one"
        }
        "num_retries" | "retry_policy" | "allowed_fails" | "cooldown_time" | "allowed_fails_policy" => {
            "after three consecutive failures a cloud's circuit breaker opens for at least 5 s, and the next \
             target is tried"
        }
        "routing_strategy" => "machines come before clouds, and clouds in the order of the list",
        "master_key" => "make keys with `pomona key create`",
        "database_url" => {
            "keys are stored in the cluster's replicated log: create them with `pomona key create`"
        }
        "request_timeout" | "timeout" | "stream_timeout" => "each phase of a request has its own timeout",
        "drop_params" => "requests with parameters that a cloud may not support are not sent to it",
        "callbacks" | "success_callback" | "failure_callback" => {
            "usage is in `coordinator/usage`, metrics at /metrics"
        }
        _ => "Pomona has no equivalent",
    }
}

impl Import<'_> {
    /// Adds an entry of `model_list`, or says why it is left out.
    fn deployment(&mut self, at: &str, entry: &Value) -> Result<(), String> {
        let entry = &self.with_credential(entry)?;
        let group = entry["model_name"].as_str().unwrap_or_default().to_owned();
        let params = entry["litellm_params"].as_object().ok_or("has no litellm_params")?;
        let model = params.get("model").filter(|model| model.is_string());
        let model = self.expanded(model.ok_or("names no model")?);
        let model = model.map_err(|why| format!("its model {why}"))?;
        if group.is_empty() || model.is_empty() {
            return Err("names no model".to_owned());
        }
        if group.contains('*') || model.contains('*') {
            return Err(format!("`{group}` is a wildcard: list each model"));
        }
        let explicit = params.get("custom_llm_provider").and_then(Value::as_str);
        let (provider, upstream_name) = split_provider(&model, explicit).ok_or_else(|| {
            format!(
                "`{model}` has no provider prefix: write `openai/{model}` for an OpenAI-compatible server"
            )
        })?;
        let address = self.address(at, entry, provider, upstream_name)?;
        let hint = hint(provider, &address.url);
        // A provider's key goes only where LiteLLM is told that the provider is.
        let inherits_key = address.is_from_variable && !params.contains_key("api_key");
        let usual = PROVIDERS
            .iter()
            .find(|(name, usual, _)| *name == provider && (inherits_key || *usual == address.url));
        let key = self.key(at, params.get("api_key"), usual.map(|(.., key)| *key), &hint);
        let place = (address.url, key);
        let limits = LIMITS.map(|name| self.limit(at, name, params.get(name)));
        self.rest(at, entry, params);
        let deployment = Deployment {
            group,
            upstream_name: full_model_name(provider, upstream_name),
            order: params.get("order").and_then(|order| self.parsed(order)).unwrap_or(i64::MAX),
            pricing: self.pricing(at, entry),
        };
        if !self.places.contains(&place) {
            self.places.push(place.clone());
            self.hints.insert(place.clone(), hint);
        }
        self.add_to_cloud(at, place, deployment, limits);
        Ok(())
    }

    /// Adds a deployment and its limits, which are in the order of [`LIMITS`].
    fn add_to_cloud(&mut self, at: &str, place: Place, deployment: Deployment, limits: [Option<u64>; 3]) {
        let cloud = self.clouds.entry(place).or_default();
        // Several deployments of one account share what it may take.
        let sums = [&mut cloud.parallel, &mut cloud.rpm, &mut cloud.tpm];
        for ((sum, more), name) in sums.into_iter().zip(limits).zip(LIMITS) {
            if !cloud.deployments.is_empty() && (sum.is_some() || more.is_some()) {
                self.changed.push(format!(
                    "{at}.litellm_params.{name}: is summed with those of the other models at this address, \
                     because limits are per cloud"
                ));
            }
            *sum = more.map_or(*sum, |more| Some(sum.unwrap_or(0).saturating_add(more)));
        }
        cloud.deployments.push(deployment);
    }

    /// Reports other settings of an entry.
    fn rest(&mut self, at: &str, entry: &Value, params: &Map<String, Value>) {
        const KNOWN: &[&str] = &["model", "api_key", "order", "custom_llm_provider"];
        let is_known =
            |name: &str| [KNOWN, &ADDRESS_FIELDS, &LIMITS, &PRICES].iter().any(|names| names.contains(&name));
        for name in params.keys().filter(|name| !is_known(name)) {
            let why = match name.as_str() {
                "weight" => "clouds are tried in order",
                other => reason(other),
            };
            self.left.push(format!("{at}.litellm_params.{name}: {why}"));
        }
        let beside = entry.as_object().into_iter().flat_map(Map::keys);
        for name in
            beside.filter(|name| !["model_name", "litellm_params", "model_info"].contains(&name.as_str()))
        {
            self.left.push(format!("{at}.{name}: {}", reason(name)));
        }
        let info = entry["model_info"].as_object().into_iter().flat_map(Map::keys);
        for name in info.filter(|name| !PRICES.contains(&name.as_str())) {
            self.left.push(format!("{at}.model_info.{name}: Pomona reads this from the model"));
        }
    }

    /// Pairs of a group and one that answers for it, in order.
    fn fallbacks(&mut self, path: &str, value: &Value) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        for (i, item) in value.as_array().into_iter().flatten().enumerate() {
            for (group, others) in item.as_object().into_iter().flatten() {
                for other in others.as_array().into_iter().flatten() {
                    match other.as_str() {
                        Some(other) => pairs.push((group.clone(), other.to_owned())),
                        None => self.left.push(format!("{path}[{i}]: {} is not a name", shown(other))),
                    }
                }
            }
        }
        if pairs.is_empty() {
            self.left.push(format!("{path}: is not a list of models and their fallbacks"));
        }
        pairs
    }

    fn budget(&mut self, settings: &Map<String, Value>, value: &Value) -> Option<Money> {
        let lasts = settings.get("budget_duration").and_then(Value::as_str).unwrap_or("30d");
        let money = self.parsed::<f64>(value).and_then(|money| format!("{money}").parse().ok());
        let Some(money) = money else {
            self.left.push(format!("litellm_settings.max_budget: {} is not an amount", shown(value)));
            return None;
        };
        if !["30d", "1mo", "31d"].contains(&lasts) {
            self.left.push(format!(
                "litellm_settings.max_budget: is for {lasts}, but Pomona's limits are monthly: set one with \
                 `pomona cloud approve`"
            ));
            return None;
        }
        self.changed
            .push("litellm_settings.max_budget: becomes each cloud's limit per calendar month".to_owned());
        Some(money)
    }

    fn finish(
        mut self,
        fallbacks: &[(String, String)],
        names: &BTreeMap<String, ModelName>,
        monthly: Option<Money>,
    ) -> Imported {
        let first = |place: &Place| {
            let deployments = self.clouds.get(place).map(|cloud| &cloud.deployments);
            deployments.into_iter().flatten().map(|one| one.order).min()
        };
        self.places.sort_by_key(first);
        let answering = self.answering(fallbacks, names);
        let taken = |place: &Place| Some((place.clone(), self.clouds.remove(place)?, ""));
        let mut sections: Vec<(Place, Cloud, &str)> = self.places.iter().filter_map(taken).collect();
        self.report_order_conflicts(&sections);
        sections.extend(answering.into_iter().map(|(place, cloud)| (place, cloud, "-for-others")));
        let (mut toml, mut clouds, mut taken) = (String::new(), Vec::new(), BTreeSet::new());
        for (place, cloud, suffix) in sections {
            let hint = self.hints.get(&place).cloned().unwrap_or_default();
            let Some(name) = name(&hint, suffix, &mut taken) else {
                continue;
            };
            self.section(&mut toml, &name, &place, cloud, names);
            clouds.push(name);
        }
        Imported { toml, clouds, monthly, changed: self.changed, left: self.left }
    }

    /// Reports models with another order of clouds in the file: the list has one order for all.
    fn report_order_conflicts(&mut self, sections: &[(Place, Cloud, &str)]) {
        let mut last: BTreeMap<&str, i64> = BTreeMap::new();
        for one in sections.iter().flat_map(|(_, cloud, _)| &cloud.deployments) {
            let before = last.insert(&one.group, one.order);
            if before.is_some_and(|before| before > one.order) {
                let group = &one.group;
                self.changed.push(format!(
                    "`{group}`: its `order` differs from that of other models at these addresses: all models \
                     use one order of clouds"
                ));
            }
        }
    }

    /// Clouds for models that answer for others by the file's `fallbacks`. They come after every cloud that has the
    /// requested model, in the order of the file.
    fn answering(
        &mut self,
        pairs: &[(String, String)],
        names: &BTreeMap<String, ModelName>,
    ) -> Vec<(Place, Cloud)> {
        let mut ranks: BTreeMap<&str, usize> = BTreeMap::new();
        // By rank, and within it in the order of the file.
        let mut answering: BTreeMap<(usize, usize), Cloud> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for (group, other) in pairs {
            if group == other || !seen.insert((group, other)) {
                continue;
            }
            if model_of(group, names).is_none() {
                self.left.push(format!(
                    "fallbacks: `{group}` is not a valid model name in the cluster: list each model"
                ));
                continue;
            }
            let rank = ranks.entry(group).or_default();
            let mut found = false;
            for (i, place) in self.places.iter().enumerate() {
                let cloud = self.clouds.get(place).cloned().unwrap_or_default();
                let Some(of_other) = cloud.deployments.iter().find(|one| one.group == *other) else {
                    continue;
                };
                found = true;
                let group = group.clone();
                let deployment = Deployment { group, ..of_other.clone() };
                let nothing = Cloud { deployments: Vec::new(), ..cloud };
                let clouds = answering.entry((*rank, i)).or_insert(nothing);
                clouds.deployments.push(deployment);
            }
            if found {
                *rank += 1;
                self.changed.push(format!(
                    "fallbacks: for `{group}` clouds `…-for-others` answer with `{other}`, as the file says, \
                     after all that have `{group}`; their limits are counted separately. Remove the line if \
                     that is not intended"
                ));
            } else {
                self.left.push(format!(
                    "fallbacks: `{group}` to `{other}`: no entry of model_list that was carried over has it"
                ));
            }
        }
        let placed = answering.into_iter();
        placed.map(|((_, i), cloud)| (self.places[i].clone(), cloud)).collect()
    }
}

/// Splits `provider/name`. An explicit provider takes precedence, and OpenAI's models need none.
fn split_provider<'a>(model: &'a str, explicit: Option<&'a str>) -> Option<(&'a str, &'a str)> {
    match (model.split_once('/'), explicit) {
        (Some((provider, name)), _) if explicit.is_none_or(|explicit| explicit == provider) => {
            Some((provider, name))
        }
        (_, Some(provider)) => Some((provider, model)),
        _ if is_openai_model(model) => Some(("openai", model)),
        _ => None,
    }
}

/// OpenAI publishes `gpt-oss` for others to serve.
fn is_openai_model(name: &str) -> bool {
    OPENAI_MODEL_PREFIXES.iter().any(|start| name.starts_with(start)) && !name.starts_with("gpt-oss")
}

/// The provider's full name of a model, where LiteLLM allows a shorter one.
fn full_model_name(provider: &str, name: &str) -> String {
    match provider {
        "fireworks_ai" if !name.starts_with("accounts/") => format!("accounts/fireworks/models/{name}"),
        // Only its own models have no vendor prefix.
        "openrouter" if !name.contains('/') => format!("openrouter/{name}"),
        _ => name.to_owned(),
    }
}

/// The cluster's name of a LiteLLM model.
fn model_of(group: &str, names: &BTreeMap<String, ModelName>) -> Option<ModelName> {
    names.get(group).cloned().or_else(|| group.parse().ok())
}

fn shown(value: &Value) -> String {
    value.to_string().chars().take(MAX_SHOWN_CHARS).collect()
}

#[cfg(test)]
mod tests;
