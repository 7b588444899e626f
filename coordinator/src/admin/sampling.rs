//! Sampling defaults of models, and their overrides.

use pomona_admin::sampling::{self as api, FieldChanges, FieldValue, ModelSampling, Overrides};
use pomona_admin::versioned::Change;
use pomona_admin::{Changed, unknown_name};
use pomona_api::Backend;
use pomona_common::{Effort, FamilySampling, ModelName, ModelRecord, SamplingDefaults, SamplingOverrides};
use pomona_decide::ClusterState;
use serde_json::Value;

use super::versioned::{base_set, commit, history, reject_problems};
use super::{AdminCaller, AdminError, Routes, bad_request, current};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change).add(&api::OF_MODEL, of_model)
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Overrides, AdminError> {
    let state = current(&admin).await?;
    let now = state.sampling.in_force();
    Ok(Overrides {
        version: now.version,
        overrides: now.models,
        reasoning_efforts: Some(now.efforts),
        history: history(&state.sampling),
    })
}

async fn of_model(admin: AdminCaller, [model]: [String; 1], (): ()) -> Result<ModelSampling, AdminError> {
    let state = current(&admin).await?;
    let record = sampled_model(&state, &model.parse().map_err(bad_request)?)?;
    let reported = admin.backend.settings(record).map(|settings| settings.sampling);
    let overrides = SamplingOverrides::of(state.sampling.current(), &record.name);
    let reasoning_effort = SamplingOverrides::effort_of(state.sampling.current(), &record.name);
    Ok(ModelSampling { reasoning_effort, ..model_sampling(record.name.clone(), overrides, reported) })
}

/// Attributes each field to its source. `reported` is the reply of a node that stores the model.
fn model_sampling(
    model: ModelName,
    overrides: SamplingDefaults,
    reported: Option<SamplingDefaults>,
) -> ModelSampling {
    let (own, family) = match reported.as_ref().and_then(FamilySampling::recognize) {
        Some(family) => (Some(SamplingDefaults::default()), family.values()),
        None => (reported, SamplingDefaults::default()),
    };
    let sources = [
        ("operator", overrides),
        ("model", own.clone().unwrap_or_default()),
        ("family", family),
        ("built-in", SamplingDefaults::built_in()),
    ];
    let in_force = |field: &str| {
        let mut values = sources.iter();
        let (source, value) = values.find_map(|(source, values)| Some((*source, values.get(field)?)))?;
        let source = source.to_owned();
        Some((field.to_owned(), FieldValue { value, source }))
    };
    ModelSampling {
        model,
        own,
        in_force: SamplingDefaults::FIELDS.into_iter().filter_map(in_force).collect(),
        reasoning_effort: None,
    }
}

async fn change(
    admin: AdminCaller,
    []: [String; 0],
    change: Change<Option<FieldChanges>>,
) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let mut set = base_set(&state.sampling, change.to_version)?;
    for (model, fields) in change.set {
        let model: ModelName = model.parse().map_err(bad_request)?;
        // Overrides of a removed model can still be changed, so that they can be removed.
        if !set.models.contains_key(&model) && !set.efforts.contains_key(&model) {
            sampled_model(&state, &model)?;
        }
        let Some(fields) = fields else {
            set.models.remove(&model);
            set.efforts.remove(&model);
            continue;
        };
        for (field, value) in fields {
            change_field(&mut set, &model, &field, &value).map_err(bad_request)?;
        }
    }
    set.models.retain(|_, overrides| !overrides.is_empty());
    reject_problems(&set.problems())?;
    commit(&admin, &state, set, change.by).await
}

fn change_field(
    set: &mut SamplingOverrides,
    model: &ModelName,
    field: &str,
    value: &Value,
) -> Result<(), String> {
    if field == Effort::FIELD {
        match value {
            Value::Null => set.efforts.remove(model),
            word => set.efforts.insert(model.clone(), word.as_str().unwrap_or_default().parse()?),
        };
        return Ok(());
    }
    let overrides = set.models.entry(model.clone()).or_default();
    overrides.unset(field)?;
    match value {
        Value::Null => Ok(()),
        number => overrides.set(field, number.as_f64().ok_or_else(|| format!("`{field}` must be a number"))?),
    }
}

/// Finds a model that the cluster's own engines sample.
fn sampled_model<'a>(state: &'a ClusterState, model: &ModelName) -> Result<&'a ModelRecord, AdminError> {
    match state.catalogue.get(model) {
        None => {
            let known = state.catalogue.keys().map(ModelName::as_str);
            Err(bad_request(unknown_name("model", model.as_str(), known)))
        }
        Some(record) if record.digests.is_adopted() => Err(bad_request(format!(
            "`{model}` runs on an adopted server, which applies its own defaults: set them there"
        ))),
        Some(record) => Ok(record),
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::FamilyTraits;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_of_the_wrong_type_is_refused_by_its_field() {
        for (field, value, why) in [
            ("reasoning_effort", json!(2), "one of none, minimal"),
            ("reasoning_effort", json!("lots"), "one of none, minimal"),
            ("top_k", json!("low"), "`top_k` must be a number"),
            ("effort", json!("low"), "or reasoning_effort"),
        ] {
            let refused =
                change_field(&mut SamplingOverrides::default(), &"m".parse().unwrap(), field, &value);
            assert!(refused.is_err_and(|refusal| refusal.contains(why)), "{field} {value}");
        }
    }

    #[test]
    fn family_values_are_told_from_equal_values_of_a_models_file() {
        let traits = FamilyTraits {
            model_type: "qwen3_5_text",
            vocab_size: 248_320,
            intermediate_size: 12_288,
            chat_template: "",
        };
        let family = FamilySampling::of(traits).unwrap();
        let mut overrides = SamplingDefaults::default();
        overrides.set("temperature", 0.25).unwrap();
        for (reported, own, source) in [
            (family.complete(), SamplingDefaults::default(), "family"),
            (family.values(), family.values(), "model"),
        ] {
            let shown = model_sampling("model".parse().unwrap(), overrides.clone(), Some(reported));
            let in_force = ["temperature", "top_k", "min_p"].map(|name| {
                let field = &shown.in_force[name];
                (field.value, field.source.as_str())
            });
            assert_eq!(in_force, [(0.25, "operator"), (20.0, source), (0.0, "built-in")]);
            assert_eq!(shown.own, Some(own));
        }
    }
}
