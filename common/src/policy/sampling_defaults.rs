//! Sampling values for the fields that a request omits: a model's own, and those of operators.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::policy::effort::Effort;
use crate::policy::sampling::Sampling;

/// Default values by field, each within the range that a request may use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, f64>", into = "BTreeMap<String, f64>")]
pub struct SamplingDefaults(BTreeMap<String, f64>);

impl SamplingDefaults {
    /// Fields that can have a default, as requests name them.
    pub const FIELDS: [&str; 7] = [
        "temperature",
        "top_p",
        "top_k",
        "min_p",
        "repetition_penalty",
        "presence_penalty",
        "frequency_penalty",
    ];

    /// Values of [`Sampling::default`].
    pub fn built_in() -> Self {
        let sampling = Sampling::default();
        let values: [f64; 7] = [
            sampling.temperature.into(),
            sampling.top_p.into(),
            sampling.top_k.into(),
            sampling.min_p.into(),
            sampling.repetition_penalty.into(),
            sampling.presence_penalty.into(),
            sampling.frequency_penalty.into(),
        ];
        Self(Self::FIELDS.map(str::to_owned).into_iter().zip(values).collect())
    }

    pub fn get(&self, field: &str) -> Option<f64> {
        self.0.get(field).copied()
    }

    /// The fields that have a value.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// # Errors
    /// The field is unknown, or the value is out of its range.
    pub fn set(&mut self, field: &str, value: f64) -> Result<(), String> {
        let mut sampling = Sampling::default();
        assign(&mut sampling, field, value)?;
        sampling.validate().map_err(|error| error.to_string())?;
        self.0.insert(field.to_owned(), value);
        Ok(())
    }

    /// # Errors
    /// The field is unknown.
    pub fn unset(&mut self, field: &str) -> Result<(), String> {
        assign(&mut Sampling::default(), field, 0.0)?;
        self.0.remove(field);
        Ok(())
    }

    /// These values, with those of `fallback` for the other fields.
    #[must_use]
    pub fn or(mut self, mut fallback: Self) -> Self {
        fallback.0.append(&mut self.0);
        fallback
    }

    /// Fills in the fields of a request for which `is_given` is false.
    pub fn fill(&self, mut sampling: Sampling, is_given: impl Fn(&str) -> bool) -> Sampling {
        for (field, value) in self.0.iter().filter(|(field, _)| !is_given(field)) {
            // `set` has checked field and value.
            let _ = assign(&mut sampling, field, *value);
        }
        sampling
    }
}

fn assign(sampling: &mut Sampling, field: &str, value: f64) -> Result<(), String> {
    match field {
        "temperature" => sampling.temperature = value as f32,
        "top_p" => sampling.top_p = value as f32,
        "top_k" if value >= 0.0 && value.fract() == 0.0 => sampling.top_k = value as u32,
        "top_k" => return Err("`top_k` must be a whole number, or 0 for no limit".to_owned()),
        "min_p" => sampling.min_p = value as f32,
        "repetition_penalty" => sampling.repetition_penalty = value as f32,
        "presence_penalty" => sampling.presence_penalty = value as f32,
        "frequency_penalty" => sampling.frequency_penalty = value as f32,
        _ => {
            let shown: String = field.chars().take(40).collect();
            let fields = SamplingDefaults::FIELDS.join(", ");
            return Err(format!("unknown sampling field `{shown}`: use {fields} or {}", Effort::FIELD));
        }
    }
    Ok(())
}

impl TryFrom<BTreeMap<String, f64>> for SamplingDefaults {
    type Error = String;

    fn try_from(values: BTreeMap<String, f64>) -> Result<Self, String> {
        let mut defaults = Self::default();
        for (field, value) in values {
            defaults.set(&field, value)?;
        }
        Ok(defaults)
    }
}

impl From<SamplingDefaults> for BTreeMap<String, f64> {
    fn from(defaults: SamplingDefaults) -> Self {
        defaults.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(values: &[(&str, f64)]) -> Result<SamplingDefaults, String> {
        let values = values.iter().map(|(field, value)| ((*field).to_owned(), *value));
        values.collect::<BTreeMap<_, _>>().try_into()
    }

    #[test]
    fn request_beats_override_beats_model_default() -> Result<(), String> {
        let own = defaults(&[("temperature", 0.5), ("top_k", 20.0), ("top_p", 0.75)])?;
        let overrides = defaults(&[("temperature", 0.25), ("top_k", 40.0)])?;
        let filled = overrides.or(own).fill(Sampling::default(), |field| field == "top_k");
        let expected = Sampling { temperature: 0.25, top_p: 0.75, ..Sampling::default() };
        assert_eq!(filled, expected);
        Ok(())
    }

    #[test]
    fn built_in_values_cover_every_field() {
        let unusual = Sampling {
            temperature: 0.5,
            top_p: 0.5,
            top_k: 5,
            min_p: 0.5,
            repetition_penalty: 0.5,
            presence_penalty: 0.5,
            frequency_penalty: 0.5,
            ..Sampling::default()
        };
        assert_eq!(SamplingDefaults::built_in().fill(unusual, |_| false), Sampling::default());
    }

    #[test]
    fn out_of_range_defaults_are_rejected() {
        for (field, value) in [
            ("temperature", 2.5),
            ("temperature", f64::NAN),
            ("top_p", 0.0),
            ("top_k", -1.0),
            ("top_k", 1.5),
            ("top_k", 1e12),
            ("repetition_penalty", 0.0),
            ("seed", 1.0),
        ] {
            let refused = defaults(&[(field, value)]);
            assert!(refused.is_err_and(|why| why.contains(field)), "{field} {value}");
        }
    }
}
