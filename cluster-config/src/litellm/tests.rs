use std::error::Error;

use pomona_common::Prices;

use super::*;
use crate::{CloudConfig, CloudKey, Config};

const NO_ENVIRONMENT: Outside<'static> =
    Outside { variable: &|_| None, file: &|_| Err("there is no such file".to_owned()) };

/// In the shape of the examples of LiteLLM's documentation.
const FILE: &str = r#"
model_list:
  - model_name: gpt-4o
    litellm_params:
      model: openai/gpt-4o
      api_key: os.environ/OPENAI_API_KEY
      rpm: 500
      tpm: 30000
      max_parallel_requests: 8
    model_info:
      input_cost_per_token: 0.0000025
      output_cost_per_token: 0.00001
      mode: chat
  - model_name: gpt-4o
    litellm_params:
      model: openai/gpt-4o-eu
      api_base: https://llm.eu.example.com/v1/
      api_key: sk-in-the-file
      order: 2
      weight: 3
      input_cost_per_token: 3e-06
      output_cost_per_token: 0.000012
  - model_name: qwen
    litellm_params: { model: hosted_vllm/Qwen/Qwen3-8B, api_base: "http://10.0.0.9:8000/v1", order: 3 }
    model_info: { input_cost_per_token: 0, output_cost_per_token: 0 }
  - model_name: claude
    litellm_params: { model: anthropic/claude-sonnet-4-5, api_key: os.environ/ANTHROPIC_API_KEY }
  - model_name: "openai/*"
    litellm_params: { model: "openai/*" }
  - model_name: mystery
    litellm_params: { model: groq/llama-3.3-70b-versatile }
litellm_settings:
  fallbacks: [{"qwen": ["gpt-4o"]}, {"gpt-4o": ["claude"]}]
  context_window_fallbacks: [{"qwen": ["gpt-4o"]}]
  max_budget: 100
  budget_duration: 30d
  num_retries: 3
router_settings:
  routing_strategy: least-busy
general_settings:
  master_key: sk-1234
"#;

fn names(pairs: &[(&str, &str)]) -> Result<BTreeMap<String, ModelName>, Box<dyn Error>> {
    let pair = |(from, to): &(&str, &str)| Ok(((*from).to_owned(), to.parse::<ModelName>()?));
    pairs.iter().map(pair).collect()
}

#[test]
fn import_converts_supported_entries_and_reports_the_rest() -> Result<(), Box<dyn Error>> {
    let imported = import(FILE, &names(&[("qwen", "mlx-community/Qwen3-8B")])?, &NO_ENVIRONMENT)?;
    let clouds: Vec<&str> = imported.clouds.iter().map(CloudName::as_str).collect();
    // Clouds with the requested model come before those with a substitute.
    let order = ["llm", "10", "openai", "groq", "llm-for-others", "openai-for-others"];
    assert_eq!(clouds, order);
    assert_eq!(imported.monthly, Some("100".parse()?));
    let config = Config::load(&imported.toml, &BTreeMap::<String, String>::new())?;
    let groq = &config.clouds[&"groq".parse::<CloudName>()?];
    assert_eq!(groq.models[&"mystery".parse::<ModelName>()?].prices, None);

    let openai = &config.clouds[&"openai".parse::<CloudName>()?];
    assert_eq!(openai.address.to_string(), "https://api.openai.com/v1");
    assert_eq!(openai.key, CloudKey::Variable("OPENAI_API_KEY".into()));
    assert_eq!(
        (openai.parallel, openai.requests_per_minute, openai.tokens_per_minute),
        (8, Some(500), Some(30_000))
    );
    let gpt = &openai.models[&"gpt-4o".parse::<ModelName>()?];
    assert_eq!(
        (gpt.name.as_str(), gpt.prices.unwrap().input, gpt.prices.unwrap().output),
        ("gpt-4o", "2.5".parse()?, "10".parse()?)
    );
    // The file says that it answers for the other one.
    let qwen = "mlx-community/Qwen3-8B".parse::<ModelName>()?;
    assert!(!openai.models.contains_key(&qwen));
    let others = &config.clouds[&"openai-for-others".parse::<CloudName>()?];
    assert_eq!(others.models[&qwen].name, "gpt-4o");
    assert_eq!((others.models.len(), others.requests_per_minute), (1, Some(500)));
    assert_eq!((&others.address, &others.key), (&openai.address, &openai.key));
    let own = &config.clouds[&"10".parse::<CloudName>()?];
    assert_eq!((own.models[&qwen].name.as_str(), own.key.clone()), ("Qwen/Qwen3-8B", CloudKey::None));
    let eu = &config.clouds[&"llm".parse::<CloudName>()?];
    assert_eq!(eu.models[&"gpt-4o".parse::<ModelName>()?].prices.unwrap().input, "3".parse()?);

    assert_changes_and_omissions_are_named(&imported);
    let all = format!("{imported:?}");
    assert!(!all.contains("sk-in-the-file") && !all.contains("sk-1234"), "{all}");
    Ok(())
}

fn assert_changes_and_omissions_are_named(imported: &Imported) {
    let has = |lines: &[String], text: &str| lines.iter().any(|line| line.contains(text));
    for text in [
        "model_list[1]: its key is written in the file",
        "for `qwen` clouds `…-for-others` answer with `gpt-4o`",
        "max_budget",
        "`mystery`: has no prices",
    ] {
        assert!(has(&imported.changed, text), "{text}: {:#?}", imported.changed);
    }
    for text in [
        "model_list[0].model_info.mode",
        "model_list[1].litellm_params.weight",
        "model_list[3]: `anthropic` is not OpenAI-compatible",
        "model_list[4]: `openai/*` is a wildcard",
        "`gpt-4o` to `claude`",
        "context_window_fallbacks: Pomona does not substitute",
        "litellm_settings.num_retries",
        "router_settings.routing_strategy",
        "general_settings.master_key: make keys",
    ] {
        assert!(has(&imported.left, text), "{text}: {:#?}", imported.left);
    }
}

/// The commonest file: both models at one account.
#[test]
fn import_orders_same_address_fallbacks_and_reports_changed_limits() -> Result<(), Box<dyn Error>> {
    let text = r#"
model_list:
  - model_name: big
    litellm_params: { model: openai/gpt-4o, rpm: "500", max_parallel_requests: 400, order: 4 }
    model_info: { input_cost_per_token: 0, output_cost_per_token: 0 }
  - model_name: small
    litellm_params: { model: openai/gpt-4o-mini, rpm: 5000, tpm: os.environ/TPM, order: 1 }
    model_info: { input_cost_per_token: 0, output_cost_per_token: 0 }
  - model_name: small
    litellm_params: { model: groq/mini }
    model_info: { input_cost_per_token: 0, output_cost_per_token: 0 }
  - model_name: big
    litellm_params: { model: groq/big, order: 3 }
    model_info: { input_cost_per_token: 0, output_cost_per_token: 0 }
litellm_settings:
  fallbacks: [{"big": ["small", "nobody", "small", "big"]}, {"*": ["small"]}]
  budget_duration: 30d
"#;
    let imported = import(text, &BTreeMap::new(), &NO_ENVIRONMENT)?;
    let clouds: Vec<&str> = imported.clouds.iter().map(CloudName::as_str).collect();
    assert_eq!(clouds, ["openai", "groq", "openai-for-others", "groq-for-others"]);
    let config = Config::load(&imported.toml, &BTreeMap::<String, String>::new())?;
    let big = "big".parse::<ModelName>()?;
    for (cloud, upstream_name) in [("openai", "gpt-4o"), ("openai-for-others", "gpt-4o-mini")] {
        assert_eq!(config.clouds[&cloud.parse::<CloudName>()?].models[&big].name, upstream_name);
    }
    let openai = &config.clouds[&"openai".parse::<CloudName>()?];
    assert_eq!((openai.requests_per_minute, openai.parallel), (Some(5500), 256));
    let has = |lines: &[String], text: &str| lines.iter().any(|line| line.contains(text));
    for text in [
        "for `big` clouds `…-for-others` answer with `small`",
        "model_list[1].litellm_params.rpm: is summed",
        "`big`: its `order` differs",
        "400 concurrent requests are reduced to the maximum of 256",
    ] {
        assert!(has(&imported.changed, text), "{text}: {:#?}", imported.changed);
    }
    for text in [
        "model_list[1].litellm_params.tpm: \"os.environ/TPM\" is not a valid limit",
        "`big` to `nobody`",
        "fallbacks: `*` is not a valid model name",
        "litellm_settings.budget_duration",
    ] {
        assert!(has(&imported.left, text), "{text}: {:#?}", imported.left);
    }
    Ok(())
}

#[test]
fn invalid_litellm_config_is_rejected() {
    let none = BTreeMap::new();
    for (text, why) in [
        ("", "not a LiteLLM configuration"),
        ("a: [", "not YAML"),
        ("- 1", "not a LiteLLM configuration"),
        ("general_settings: {}", "no `model_list`"),
        (
            "a: &a [x,x,x,x,x,x,x,x,x]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a,*a]\nc: &c [*b,*b,*b,*b,*b,*b,*b,*b,*b]\nd: &d [*c,*c,*c,*c,*c,*c,*c,*c,*c]\ne: &e [*d,*d,*d,*d,*d,*d,*d,*d,*d]\nf: &f [*e,*e,*e,*e,*e,*e,*e,*e,*e]\ng: [*f,*f,*f,*f,*f,*f,*f,*f,*f]\nh: [*f,*f,*f,*f,*f,*f,*f,*f,*f]\ni: [*f,*f,*f,*f,*f,*f,*f,*f,*f]\n",
            "not YAML",
        ),
    ] {
        assert!(import(text, &none, &NO_ENVIRONMENT).is_err_and(|error| error.contains(why)), "{why}");
    }
    // Entries that make no sense are named one by one.
    let odd = "model_list: [1, {model_name: a}, {model_name: a, litellm_params: {model: 5}}, {litellm_params: {}}]\nx: 3\nlitellm_settings: {fallbacks: 7, max_budget: -1}\n";
    let imported = import(odd, &none, &NO_ENVIRONMENT);
    assert!(imported.is_ok_and(|imported| imported.left.len() == 7 && imported.clouds.is_empty()));
}

/// Two variables and a file to include.
const OFFICE: Outside<'static> = Outside {
    variable: &|name| match name {
        "SMALL_URL" => Some("https://llm.office.example/v1".to_owned()),
        "SMALL_MODEL" => Some("openai/small-1".to_owned()),
        _ => None,
    },
    file: &|path| match path {
        "models.yaml" => Ok("model_list: [{model_name: b, litellm_params: {model: ollama/b}}]".to_owned()),
        _ => Err("there is no such file".to_owned()),
    },
};

/// Files as people write them; each case is a regression.
#[test]
fn typical_litellm_configs_work_unchanged() -> Result<(), Box<dyn Error>> {
    let entry = |params: &str| format!("model_list: [{{model_name: small, litellm_params: {{{params}}}}}]\n");
    let free = "input_cost_per_token: 0, output_cost_per_token: 0";
    for (text, address, upstream_name, key) in [
        (
            entry("model: hosted_vllm/small-1, api_base: 'http://127.0.0.1:9911/v1', api_key: EMPTY"),
            "http://127.0.0.1:9911/v1",
            "small-1",
            CloudKey::None,
        ),
        (
            entry(&format!(
                "model: os.environ/SMALL_MODEL, api_base: os.environ/SMALL_URL, api_key: os.environ/K, {free}"
            )),
            "https://llm.office.example/v1",
            "small-1",
            CloudKey::Variable("K".into()),
        ),
        (
            entry("model: ollama_chat/llama3.2, api_base: 'http://127.0.0.1:11434'"),
            "http://127.0.0.1:11434/v1",
            "llama3.2",
            CloudKey::None,
        ),
        (
            entry(&format!("model: fireworks_ai/qwen3, {free}")),
            "https://api.fireworks.ai/inference/v1",
            "accounts/fireworks/models/qwen3",
            CloudKey::Variable("FIREWORKS_AI_API_KEY".into()),
        ),
        (
            entry(&format!("model: openrouter/auto, {free}")),
            "https://openrouter.ai/api/v1",
            "openrouter/auto",
            CloudKey::Variable("OPENROUTER_API_KEY".into()),
        ),
        (
            entry(&format!("model: gpt-4o, rpm: 60, rpm: 90, {free}")),
            "https://api.openai.com/v1",
            "gpt-4o",
            CloudKey::Variable("OPENAI_API_KEY".into()),
        ),
    ] {
        let imported = import(&text, &BTreeMap::new(), &OFFICE)?;
        let config = Config::load(&imported.toml, &BTreeMap::<String, String>::new())?;
        let cloud = &config.clouds[&imported.clouds[0]];
        assert_eq!((cloud.address.to_string().as_str(), &cloud.key), (address, &key), "{text}");
        assert_eq!(cloud.models[&"small".parse::<ModelName>()?].name, upstream_name, "{text}");
    }
    let included = import("include: [models.yaml]\n", &BTreeMap::new(), &OFFICE)?;
    assert!(included.toml.contains("models.\"b\""), "{}", included.toml);
    assert!(
        import("include: [other.yaml]\n", &BTreeMap::new(), &OFFICE)
            .is_err_and(|why| why.contains("other.yaml"))
    );
    Ok(())
}

#[test]
fn api_keys_do_not_leak_between_servers() -> Result<(), Box<dyn Error>> {
    let text = r#"
model_list:
  - {model_name: a, litellm_params: {model: openai/a, api_base: "https://llm.office.example/v1", api_key: sk-1}}
  - {model_name: b, litellm_params: {model: openai/b, api_base: "https://gpu.lab.example/v1", api_key: sk-2}}
  - {model_name: c, litellm_params: {model: openai/c, api_base: "https://gpu.lab.example/v1", api_key: sk-3}}
  - {model_name: d, litellm_params: {model: claude-sonnet-4-5, api_key: os.environ/ANTHROPIC_API_KEY}}
  - {model_name: e, litellm_params: {model: openai/e, api_base: os.environ/NOWHERE}}
"#;
    let imported = import(text, &BTreeMap::new(), &NO_ENVIRONMENT)?;
    for key in ["LLM_API_KEY", "GPU_API_KEY", "GPU_API_KEY_2"] {
        assert!(imported.toml.contains(&format!("\"{key}\"")), "{key}: {}", imported.toml);
    }
    assert!(!imported.toml.contains("OPENAI") && !imported.toml.contains("ANTHROPIC"));
    let left = imported.left.join("\n");
    assert!(left.contains("has no provider prefix") && left.contains("NOWHERE"), "{left}");
    let config = Config::load(&imported.toml, &BTreeMap::<String, String>::new())?;
    assert_eq!(config.clouds.len(), 3);
    Ok(())
}

/// Imports one entry with these parameters, and other sections after it.
fn one_entry(params: &str, rest: &str) -> (Imported, Option<CloudConfig>) {
    let text = format!("model_list: [{{model_name: m, litellm_params: {{{params}}}}}]\n{rest}\n");
    let imported = import(&text, &BTreeMap::new(), &OFFICE).unwrap();
    let config = Config::load(&imported.toml, &BTreeMap::<String, String>::new()).unwrap();
    assert!(!format!("{imported:?}").contains("sk-secret"), "{imported:?}");
    (imported, config.clouds.into_values().next())
}

const CREDENTIALS: &str = "credential_list:
  - {credential_name: office, credential_values: {api_key: sk-secret, api_base: os.environ/SMALL_URL}}
  - {credential_name: unset, credential_values: {api_base: os.environ/NOWHERE}}";

#[test]
fn addresses_come_from_credentials_defaults_and_variables() {
    let (office, lab) = ("https://llm.office.example/v1", "https://lab.example/v1");
    for (params, rest, address, key) in [
        ("litellm_credential_name: office", CREDENTIALS, office, Some("LLM_API_KEY")),
        (
            "litellm_credential_name: office, api_base: 'https://lab.example/v1', api_key: os.environ/K",
            CREDENTIALS,
            lab,
            Some("K"),
        ),
        ("", "litellm_settings: {api_base: 'https://lab.example/v1'}", lab, None),
        ("", "router_settings: {default_litellm_params: {api_base: os.environ/SMALL_URL}}", office, None),
        (
            "",
            "environment_variables: {OPENAI_API_BASE: 'https://lab.example/v1', OPENAI_API_KEY: sk-secret}",
            lab,
            Some("OPENAI_API_KEY"),
        ),
        (
            "api_base: os.environ/SMALL_URL",
            "environment_variables: {SMALL_URL: 'https://lab.example/v1'}",
            lab,
            None,
        ),
    ] {
        let (imported, cloud) = one_entry(&format!("model: openai/gpt-4o, {params}"), rest);
        let cloud = cloud.unwrap_or_else(|| panic!("{imported:?}"));
        let key = key.map_or(CloudKey::None, |name| CloudKey::Variable(name.into()));
        assert_eq!((cloud.address.to_string().as_str(), cloud.key), (address, key), "{params} {rest}");
    }
}

#[test]
fn entry_with_ambiguous_address_is_skipped() {
    let unset = "environment_variables: {OPENAI_BASE_URL: os.environ/NOWHERE}";
    for (params, rest, why) in [
        ("gpt-4o, litellm_credential_name: in-database", CREDENTIALS, "`in-database`"),
        ("gpt-4o, litellm_credential_name: unset", CREDENTIALS, "NOWHERE"),
        ("gpt-4o", unset, "OPENAI_BASE_URL"),
        (
            "gpt-4o",
            "router_settings: {default_litellm_params: {litellm_credential_name: a}}",
            "default_litellm_params",
        ),
        ("gpt-4o, api_base: null", "", "has `api_base`"),
        ("gpt-4o, api-base: 'https://lab.example'", "", "has `api-base`"),
        ("gpt-4o, api_base: ['https://lab.example']", "", "neither text"),
        ("gpt-4o, api_base: ''", "", "is not http"),
        ("gpt-4o, api_base: 'https://${HOST}/v1'", "", "is not http"),
        ("gpt-4o, api_base: 'https://lab.example/v1?key=sk-secret'", "", "is not http"),
        ("Qwen3-8B", "", "does not say where"),
        ("gpt-oss-20b", "", "does not say where"),
    ] {
        let (imported, cloud) = one_entry(&format!("model: openai/{params}"), rest);
        assert_eq!(cloud, None, "{params}");
        assert!(imported.left[0].contains(why), "{params}: {:?}", imported.left);
    }
}

#[test]
fn default_address_gets_no_other_providers_key() {
    let general = "litellm_settings: {api_base: 'https://lab.example/v1'}";
    let (imported, cloud) = one_entry("model: deepseek/deepseek-chat, api_key: os.environ/K", general);
    assert_eq!(cloud, None);
    assert!(imported.left[0].contains("litellm_settings"), "{:?}", imported.left);
}

#[test]
fn quoted_prices_parse_and_invalid_ones_are_not_zero() {
    let known = Some(Prices { input: Money(250_000), output: Money(2_000_000) });
    for (input, prices) in [
        ("'0.00000025'", known),
        ("' 2.5e-7'", known),
        ("os.environ/PRICE", known),
        ("os.environ/NOWHERE", None),
        ("'$0.25/M'", None),
        ("'NaN'", None),
        ("'1e-20'", None),
        ("-1", None),
        ("null", None),
    ] {
        let params = format!(
            "model: openai/m, api_base: 'http://127.0.0.1:9911/v1', input_cost_per_token: {input}, output_cost_per_token: '0.000002'"
        );
        let rest = "environment_variables: {PRICE: 0.00000025}\nlitellm_settings: {max_budget: '50'}";
        let (imported, cloud) = one_entry(&params, rest);
        assert_eq!(cloud.unwrap().models.values().next().unwrap().prices, prices, "{input}");
        assert_eq!(imported.left.is_empty(), prices.is_some(), "{:?}", imported.left);
        assert_eq!(imported.monthly, Some(Money(50_000_000)));
    }
}
