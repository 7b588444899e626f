//! What a laptop's owner decides: the speed of its endpoint's unmarked requests, and how long unused models stay.

use toml::Value;

use crate::reader::Reader;

/// What [`is_slowdown`] accepts, for messages.
pub(crate) const SLOWDOWN: &str = "a number from 1 to 1000, like 1.5";

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LaptopConfig {
    /// Most times as long as here that a turn may take on the machine to which a hot laptop sends it.
    pub max_slowdown: Option<f64>,
    /// Whether long turns go to a much faster machine, also while the laptop is cool.
    pub prefer_faster: bool,
    /// Whether the engine rests between their steps to stay within the power budget.
    pub pace_agents: bool,
    /// Minutes without a request after which a model's memory is freed; 0 for never.
    pub free_after_minutes: u32,
}

impl Default for LaptopConfig {
    fn default() -> Self {
        Self { max_slowdown: None, prefer_faster: false, pace_agents: false, free_after_minutes: 30 }
    }
}

pub(crate) fn read_slowdown(reader: &mut Reader<'_>, name: &str, value: &Value, target: &mut Option<f64>) {
    let whole = value.as_integer().map(|number| number as f64);
    let factor = whole.or(value.as_float()).filter(|factor| is_slowdown(*factor));
    reader.expect(name, factor.map(Some), SLOWDOWN, target);
}

pub(crate) fn is_slowdown(factor: f64) -> bool {
    (1.0..=1000.0).contains(&factor)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::{Config, edit};

    /// The bound, as `pomona config set` and as the variable give it.
    fn bounds(text: &str) -> [Result<Option<f64>, String>; 2] {
        let file = edit::set("", "node.max_slowdown", text).unwrap();
        let variable = BTreeMap::from([("POMONA_MAX_SLOWDOWN".to_owned(), text.to_owned())]);
        let configs = [Config::load(&file, &BTreeMap::<String, String>::new()), Config::load("", &variable)];
        configs.map(|config| match config {
            Ok(config) => Ok(config.laptop.max_slowdown),
            Err(error) => Err(error.to_string()),
        })
    }

    #[test]
    fn a_slowdown_is_a_whole_or_decimal_number_from_1() {
        for (text, factor) in [("1", 1.0), ("2", 2.0), ("1.5", 1.5)] {
            assert_eq!(bounds(text), [Ok(Some(factor)), Ok(Some(factor))], "{text}");
        }
        for text in ["0", "0.5", "-2", "nan", "inf", "1001", "2x"] {
            for bound in bounds(text) {
                let problem = bound.unwrap_err();
                assert!(problem.contains("from 1 to 1000"), "{text}: {problem}");
            }
        }
    }
}
