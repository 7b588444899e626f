//! The results of a search, as `--json` prints them and the page shows them.

use pomona_admin::status::Status;
use pomona_node::pull::Hit;
use serde::Serialize;

use crate::arguments::Purpose;
use crate::models::built_in::{BUILT_IN, BuiltIn};
use crate::models::fit::fit;
use crate::models::fleet::{Group, destination};
use crate::models::hub_search::Judgement;

/// The machines that models are judged on.
pub(super) struct Scope<'a> {
    pub(super) status: &'a Status,
    pub(super) groups: &'a [Group],
    pub(super) is_cluster: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct Results {
    /// Whether `machines` are the cluster's nodes, and not just this machine.
    pub(super) is_cluster: bool,
    pub(super) machines: Vec<Machines>,
    pub(super) models: Vec<Model>,
    /// Why the hub gave no results.
    pub(super) hub_error: Option<String>,
}

/// Machines with equal hardware.
#[derive(Debug, Serialize)]
pub(super) struct Machines {
    pub(super) label: String,
    pub(super) names: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Model {
    pub(super) name: String,
    pub(super) is_built_in: bool,
    /// A built-in model's summary, or the reason why another may not run.
    pub(super) note: Option<String>,
    /// `None` if only a pull can tell.
    pub(super) runs: Option<bool>,
    #[serde(rename = "for")]
    pub(super) purposes: Vec<Purpose>,
    pub(super) bytes: Option<u64>,
    pub(super) downloads: Option<u64>,
    pub(super) in_cluster: bool,
    /// `None` if its needs are unknown, and empty if it fits nowhere.
    pub(super) fits: Option<Vec<GroupFit>>,
    /// The machine that suits it best.
    pub(super) destination: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct GroupFit {
    /// Index in [`Results::machines`].
    pub(super) machines: usize,
    pub(super) context: Option<u32>,
    pub(super) tokens_per_s: Option<f64>,
    /// Whether those machines have measured `tokens_per_s`.
    pub(super) is_measured: bool,
    /// Estimated prefill of an agent's first prompt.
    pub(super) first_token_s: Option<u64>,
}

impl Results {
    /// Lists the built-in models that have every word, then the hub's, with those that run first.
    pub(super) fn new(
        scope: &Scope<'_>,
        query: &str,
        purpose: Option<Purpose>,
        hits: Result<Vec<(Hit, Judgement)>, String>,
    ) -> Self {
        let built_in = BUILT_IN.iter().filter(|model| has_words(model, query));
        let mut models: Vec<_> = built_in.map(|model| scope.built_in(model)).collect();
        let hub_error = hits.as_ref().err().cloned();
        let mut hits = hits.unwrap_or_default();
        hits.retain(|(hit, _)| models.iter().all(|model| model.name != hit.name.as_str()));
        hits.sort_by_key(|(_, judgement)| (judgement.runs == Some(false), judgement.runs.is_none()));
        models.extend(hits.into_iter().map(|(hit, judgement)| Model {
            downloads: hit.downloads,
            ..scope.model(hit.name.as_str(), judgement)
        }));
        if let Some(purpose) = purpose {
            // A model without known purposes may still be the one that was meant.
            models.retain(|model| model.purposes.is_empty() || model.purposes.contains(&purpose));
        }
        let machines = scope.groups.iter().map(|group| Machines {
            label: group.label.clone(),
            names: group.members.iter().map(|member| member.name.clone()).collect(),
        });
        Self { is_cluster: scope.is_cluster, machines: machines.collect(), models, hub_error }
    }
}

fn has_words(model: &BuiltIn, query: &str) -> bool {
    let purposes: Vec<_> = model.purposes.iter().map(ToString::to_string).collect();
    let text = format!("{} {}", model.name, purposes.join(" ")).to_lowercase();
    query.to_lowercase().split(' ').all(|word| text.contains(word))
}

impl Scope<'_> {
    fn built_in(&self, model: &BuiltIn) -> Model {
        let judgement = Judgement {
            runs: Some(true),
            note: Some(model.summary.to_owned()),
            purposes: model.purposes.to_vec(),
            bytes: Some(model.download_bytes),
            shape: model.shape(),
        };
        Model { is_built_in: true, ..self.model(model.name, judgement) }
    }

    fn model(&self, name: &str, judgement: Judgement) -> Model {
        let fits = judgement.shape.map(|shape| {
            let on = |(index, group): (usize, &Group)| {
                let (found, measured) = (fit(&shape, group.hardware)?, group.measured_tokens_per_s(name));
                let tokens_per_s = measured.or(found.tokens_per_s);
                Some(GroupFit {
                    machines: index,
                    context: found.context,
                    tokens_per_s: tokens_per_s.map(|speed| (speed * 10.0).round() / 10.0),
                    is_measured: measured.is_some(),
                    first_token_s: found.first_wait.map(|wait| wait.as_secs()),
                })
            };
            self.groups.iter().enumerate().filter_map(on).collect::<Vec<_>>()
        });
        let member = judgement.shape.and_then(|shape| destination(&shape, self.groups));
        Model {
            name: name.to_owned(),
            note: judgement.note,
            runs: judgement.runs,
            purposes: judgement.purposes,
            bytes: judgement.bytes,
            in_cluster: self.status.model(name).is_some(),
            fits,
            destination: member.map(|member| member.name.clone()),
            ..Model::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::MachineRole;
    use pomona_common::machine::speed::ModelSpeed;

    use super::*;
    use crate::models::fleet::tests::machine;

    const NINE: &str = "mlx-community/Qwen3.5-9B-4bit";

    fn found(query: &str, purpose: Option<Purpose>, hits: Result<Vec<(Hit, Judgement)>, String>) -> Results {
        let mut groups = [
            machine("mini", "Apple M4 Pro", 48, MachineRole::Rack),
            machine("laptop", "Apple M4", 16, MachineRole::Laptop),
        ];
        let speed = ModelSpeed {
            prefill_ns_per_token: None,
            context_unit: 1,
            decode_ns_per_token: Some(80_000_000),
            staging: None,
        };
        groups[1].members[0].measured.insert(NINE.parse().unwrap(), speed);
        let scope = Scope { status: &Status::default(), groups: &groups, is_cluster: true };
        Results::new(&scope, query, purpose, hits)
    }

    #[test]
    fn a_measured_speed_replaces_the_estimate_of_its_group_only() {
        let results = found("QWEN 9b", None, Err("offline".to_owned()));
        assert_eq!((results.models.len(), results.hub_error.as_deref()), (1, Some("offline")));
        let fits = results.models[0].fits.as_ref().unwrap();
        assert_eq!((fits[1].is_measured, fits[1].tokens_per_s), (true, Some(12.5)));
        assert!(!fits[0].is_measured && fits[0].tokens_per_s > Some(30.0), "{fits:?}");
    }

    #[test]
    fn a_model_lists_only_the_machines_that_it_fits() {
        let groups = |query| {
            let results = found(query, None, Ok(Vec::new()));
            results.models[0].fits.iter().flatten().map(|fit| fit.machines).collect::<Vec<_>>()
        };
        assert_eq!((groups("27b"), groups("120b")), (vec![0], vec![]));
    }

    #[test]
    fn hits_follow_the_built_in_models_with_refusals_last() {
        let hit = |name: &str, runs, purposes: &[Purpose]| {
            let hit = Hit { name: name.parse().unwrap(), downloads: None, pipeline: None };
            let judgement = Judgement { runs, purposes: purposes.to_vec(), ..Judgement::default() };
            (hit, judgement)
        };
        let hits = vec![
            hit("a/refused", Some(false), &[]),
            hit("a/gguf", None, &[]),
            hit(NINE, Some(true), &[Purpose::Chat]),
            hit("a/vectors", Some(true), &[Purpose::Embeddings]),
            hit("a/chat", Some(true), &[Purpose::Chat]),
        ];
        let results = found("9b", Some(Purpose::Chat), Ok(hits));
        let names: Vec<_> = results.models.iter().map(|model| model.name.as_str()).collect();
        assert_eq!(names, [NINE, "a/chat", "a/gguf", "a/refused"]);
    }
}
