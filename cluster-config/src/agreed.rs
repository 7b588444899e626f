//! The settings that a cluster's agreed knobs and service levels replace.

use std::collections::BTreeMap;

use pomona_common::{KnobSet, SloSet};

/// The values of these sets, by the keys of the settings that they replace.
pub fn agreed_values(knobs: Option<&KnobSet>, slos: Option<&SloSet>) -> BTreeMap<String, u32> {
    let mut values = BTreeMap::new();
    if let Some(set) = knobs {
        values.extend(set.values().into_iter().map(|(name, value)| (format!("engine.{name}"), value)));
    }

    if let Some(set) = slos {
        for (class, of) in
            [("interactive", &set.interactive), ("background", &set.background), ("batch", &set.batch)]
        {
            let named = [("queue", of.queue), ("wait_s", of.wait_s)];
            values.extend(named.map(|(name, value)| (format!("engine.{class}.{name}"), value)));
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn every_setting_of_a_class_has_its_agreed_value() {
        let environment = BTreeMap::<String, String>::new();
        let config = Config::inspect("", &environment).0;
        let mut values = agreed_values(Some(&KnobSet::of(&config.knobs)), Some(&config.slos));
        for setting in config.settings("", &environment) {
            let name = setting.key.strip_prefix("engine.").unwrap_or_default();
            if name == "slice_ms" || name.contains('.') {
                assert_eq!(values.remove(&setting.key).map(u64::from), setting.value.as_u64(), "{name}");
            }
        }
        assert!(values.is_empty(), "{values:?}");
    }
}
