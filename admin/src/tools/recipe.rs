//! The settings of `pomona launch` as a file of the agent's own, for a machine without Pomona.

use serde_json::Value;

use super::{Target, host_of};

/// Longest value that stays on one line.
const LINE_CHARS: usize = 80;

/// The file is a separate one, so that the agent keeps the user's cloud when it is started without the command.
#[derive(Debug)]
pub struct Recipe {
    pub file: &'static str,
    pub content: String,
    /// The shell line that starts the agent with the file.
    pub command: String,
}

/// Variables before a command, which keep its requests from a proxy.
pub(super) fn proxy_prefix(target: &Target) -> String {
    let host = host_of(&target.origin);
    format!("no_proxy={host},$no_proxy NO_PROXY={host},$NO_PROXY")
}

pub(super) fn json_file(value: &Value) -> String {
    indented(value, "")
}

fn indented(value: &Value, indent: &str) -> String {
    let Value::Object(fields) = value else {
        return value.to_string().replace("\",\"", "\", \"");
    };

    let inner = format!("{indent}  ");
    let field = |(key, value): (&String, &Value)| {
        format!("{}: {}", Value::from(key.as_str()), indented(value, &inner))
    };
    let fields: Vec<_> = fields.iter().map(field).collect();
    match format!("{{ {} }}", fields.join(", ")) {
        line if line.len() <= LINE_CHARS && !line.contains('\n') => line,
        _ => format!("{{\n{inner}{}\n{indent}}}", fields.join(&format!(",\n{inner}"))),
    }
}
