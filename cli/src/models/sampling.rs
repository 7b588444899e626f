//! Sampling defaults of models.

use anyhow::{Context, anyhow};
use pomona_admin::sampling::{self as api, FieldChanges, ModelSampling, Overrides};
use pomona_cluster_config::Config;
use pomona_common::{Effort, ModelName, SamplingDefaults};
use serde_json::Value;

use crate::client::{admin, agreed};
use crate::terminal::tables;

pub(crate) fn run(
    config: &Config,
    model: Option<&str>,
    settings: &[String],
    reset: bool,
    json: bool,
) -> anyhow::Result<()> {
    let Some(model) = model else {
        agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, show_overrides);
        return Ok(());
    };
    let model: ModelName = model.parse()?;
    if settings.is_empty() && !reset {
        agreed::print(&admin::reply(config, &api::OF_MODEL, [&model], &())?, json, show_model);
        return Ok(());
    }
    let fields: FieldChanges =
        settings.iter().map(|setting| parse(setting)).collect::<anyhow::Result<_>>()?;
    let set = [(model.to_string(), (!reset).then_some(fields))];
    let done = format!("The defaults of {model} are changed: see `pomona model sampling {model}`");
    agreed::change(config, &api::CHANGE, agreed::setting(set), &done)
}

/// Parses `FIELD=VALUE`; the value `default` removes an override.
fn parse(setting: &str) -> anyhow::Result<(String, Value)> {
    let invalid = || {
        format!("`{setting}` is not FIELD=NUMBER, FIELD=default or reasoning_effort=WORD, such as top_k=20")
    };
    let (field, value) = setting.split_once('=').with_context(invalid)?;
    let field = field.replace('-', "_");
    let value = match value {
        "default" => Value::Null,
        word if field == Effort::FIELD => word.parse::<Effort>().map_err(|why| anyhow!(why))?.as_str().into(),
        // JSON would turn NaN and infinity into null, which removes the override.
        number => {
            number.parse::<f64>().ok().filter(|number| number.is_finite()).with_context(invalid)?.into()
        }
    };
    Ok((field, value))
}

fn number(value: Option<f64>) -> String {
    value.map_or_default(|value| value.to_string())
}

fn show_model(ModelSampling { own, in_force, reasoning_effort, .. }: &ModelSampling) {
    let row = |field: &str| {
        let in_force = in_force.get(field);
        vec![
            field.to_owned(),
            number(in_force.map(|field| field.value)),
            in_force.map_or_default(|field| field.source.clone()),
            number(own.as_ref().and_then(|own| own.get(field))),
        ]
    };
    let mut rows = Vec::from(SamplingDefaults::FIELDS.map(row));
    let (effort, source) = reasoning_effort.map_or(("", "template"), |effort| (effort.as_str(), "operator"));
    rows.push([Effort::FIELD, effort, source, ""].map(str::to_owned).into());
    tables::table(&["FIELD", "IN FORCE", "FROM", "MODEL'S OWN"], rows);
    if in_force.values().any(|field| field.source == "family") {
        tables::say("The model's files have no sampling values: `family` is its maker's recommendation");
    }
    if own.is_none() {
        tables::say("The model's own values are unavailable: its nodes are offline");
    }
}

fn show_overrides(shown: &Overrides) {
    let mut rows = Vec::new();
    for (model, values) in &shown.overrides {
        let row =
            |field: &str| Some(vec![model.to_string(), field.to_owned(), values.get(field)?.to_string()]);
        rows.extend(SamplingDefaults::FIELDS.into_iter().filter_map(row));
    }
    for (model, effort) in shown.reasoning_efforts.iter().flatten() {
        rows.push(vec![model.to_string(), Effort::FIELD.to_owned(), effort.to_string()]);
    }
    rows.sort_by(|one, other| one[0].cmp(&other[0]));
    if rows.is_empty() {
        tables::say("No overrides: `pomona model sampling MODEL` shows the defaults of a model");
    } else {
        tables::table(&["MODEL", "FIELD", "VALUE"], rows);
    }
}
