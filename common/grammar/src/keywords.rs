//! Calls in Python's syntax, as LFM2 writes them.

use serde_json::Value;

use crate::source::{Schema, one_of, quoted};
use crate::subschemas::{is_required, standalone};

/// Arguments as `key=value, key=value`, with values as JSON. Of each tool: the text before its arguments, and their
/// schema. A call ends with `end`.
pub fn keyword_call(tools: &[(String, &Value)], end: &str) -> String {
    let rules = tools.iter().enumerate().map(|(i, (before, schema))| {
        let properties: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
        let required: Vec<bool> = properties.iter().map(|(name, _)| is_required(schema, name)).collect();
        // The rule `from_{i}_{j}` is one or more of the arguments from the j-th on.
        let from = |j: usize, separator: &str| match &required[j..] {
            [] => String::new(),
            rest if rest.contains(&true) => format!("{} from_{i}_{j}", quoted(separator)),
            _ => format!("({} from_{i}_{j})?", quoted(separator)),
        };
        let mut rules = String::new();
        for (j, (name, property)) in properties.iter().enumerate() {
            let skipped = if required[j] || j + 1 == properties.len() {
                String::new()
            } else {
                format!(" | from_{i}_{}", j + 1)
            };
            let value = Schema { schema: &standalone(property, schema), is_lenient: true };
            rules.push_str(&format!(
                "from_{i}_{j}: {} value_{i}_{j} {}{skipped}\nvalue_{i}_{j}: {}\n",
                quoted(&format!("{name}=")),
                from(j + 1, ", "),
                value.rule(),
            ));
        }
        (format!("{} {}", quoted(before), from(0, "")), rules)
    });
    one_of(rules, end)
}
