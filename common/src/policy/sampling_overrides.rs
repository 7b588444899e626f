//! The defaults that operators have set for models: sampling values and reasoning efforts.

use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::ModelName;
use crate::policy::effort::Effort;
use crate::policy::sampling_defaults::SamplingDefaults;

/// Models with overrides: every version of the set is one entry of the Raft log.
const MAX_MODELS: usize = 64;

/// Defaults that operators have set, under one version. They take precedence over a model's own.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SamplingOverrides {
    /// Counts what a cluster has agreed on, from 1.
    pub version: u64,
    pub models: BTreeMap<ModelName, SamplingDefaults>,
    /// The binary form stores them as numbers among the sampling fields.
    pub efforts: BTreeMap<ModelName, Effort>,
}

impl SamplingOverrides {
    /// Overrides of a model in the set in force, if there is one.
    pub fn of(set: Option<&Self>, model: &ModelName) -> SamplingDefaults {
        let overrides = set.and_then(|set| set.models.get(model));
        overrides.cloned().unwrap_or_default()
    }

    /// A model's default effort in the set in force, if there is one.
    pub fn effort_of(set: Option<&Self>, model: &ModelName) -> Option<Effort> {
        set?.efforts.get(model).copied()
    }

    /// Every contradiction, in the user's terms.
    pub fn problems(&self) -> Vec<String> {
        let problem = || format!("a cluster overrides the sampling of at most {MAX_MODELS} models");
        (self.to_fields().len() > MAX_MODELS).then(problem).into_iter().collect()
    }

    fn to_fields(&self) -> Fields {
        let values = self.models.iter().map(|(model, values)| (model.clone(), values.clone().into()));
        let mut fields: Fields = values.collect();
        for (model, effort) in &self.efforts {
            fields.entry(model.clone()).or_default().insert(Effort::FIELD.to_owned(), effort.to_number());
        }
        fields
    }

    fn from_fields(version: u64, fields: Fields) -> Result<Self, String> {
        let mut set = Self { version, ..Self::default() };
        for (model, mut values) in fields {
            if let Some(number) = values.remove(Effort::FIELD) {
                let effort = Effort::from_number(number).ok_or("unknown reasoning effort")?;
                set.efforts.insert(model.clone(), effort);
                if values.is_empty() {
                    continue;
                }
            }
            set.models.insert(model, values.try_into()?);
        }
        Ok(set)
    }
}

/// The binary form. Its layout is positional, so an effort is one more number among its model's fields.
type Fields = BTreeMap<ModelName, BTreeMap<String, f64>>;

/// The JSON form.
#[derive(Serialize, Deserialize)]
#[serde(remote = "SamplingOverrides")]
struct Json {
    version: u64,
    models: BTreeMap<ModelName, SamplingDefaults>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    efforts: BTreeMap<ModelName, Effort>,
}

impl Serialize for SamplingOverrides {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            Json::serialize(self, serializer)
        } else {
            (self.version, self.to_fields()).serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for SamplingOverrides {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Json::deserialize(deserializer);
        }
        let (version, fields) = <(u64, Fields)>::deserialize(deserializer)?;
        Self::from_fields(version, fields).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model(number: usize) -> ModelName {
        format!("m{number}").parse().unwrap()
    }

    #[test]
    fn efforts_survive_the_binary_form_with_and_without_other_values() {
        let set = SamplingOverrides {
            version: 3,
            models: [0, 9].map(|number| (model(number), SamplingDefaults::built_in())).into(),
            efforts: (0..).map(model).zip(Effort::ALL).collect(),
        };
        assert_eq!(SamplingOverrides::from_fields(3, set.to_fields()), Ok(set));
        for number in [7.0, 0.5, -1.0, f64::NAN] {
            let fields = Fields::from([(model(0), [(Effort::FIELD.to_owned(), number)].into())]);
            assert!(SamplingOverrides::from_fields(1, fields).is_err(), "{number}");
        }
    }

    #[test]
    fn a_model_counts_once_toward_the_limit() {
        let mut set = SamplingOverrides::default();
        set.efforts.extend((0..MAX_MODELS).map(|number| (model(number), Effort::Low)));
        set.models.insert(model(0), SamplingDefaults::built_in());
        assert!(set.problems().is_empty());
        set.models.insert(model(MAX_MODELS), SamplingDefaults::built_in());
        assert_eq!(set.problems().len(), 1);
    }
}
