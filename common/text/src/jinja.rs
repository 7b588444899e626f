//! Jinja as transformers sets it up for chat templates, with fuel and without environment.

use jiff::ZonedDateTime;
use jiff::civil::DateTime;
use jiff::fmt::strtime::{BrokenDownTime, Config, PosixCustom};
use jiff::tz::TimeZone;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Serde};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, Value};
use serde::Serialize;

use crate::python_json::Style;

const NAME: &str = "chat";
const MAX_INDENT: usize = 16;

/// Why a conversation is not rendered.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TemplateError {
    /// The model has no template.
    #[error("this model has no chat template: use /v1/completions")]
    Missing,
    /// The template itself raised an error, about the conversation.
    #[error("the model's chat template refuses this conversation: {0}")]
    Refused(String),
    /// The template is broken.
    #[error("the model's chat template failed: {0}")]
    Broken(String),
    /// The template ran out of fuel.
    #[error("the model's chat template takes more than {0} steps for this conversation")]
    OutOfFuel(u64),
}

/// A compiled template.
#[derive(Debug)]
pub(crate) struct Jinja {
    environment: Environment<'static>,
}

impl Jinja {
    pub(crate) fn new(source: &str) -> Result<Self, TemplateError> {
        let broken = |error: Error| TemplateError::Broken(error.to_string());
        let mut environment = Environment::new();
        let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build().map_err(broken)?;
        environment.set_syntax(syntax);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.add_function("raise_exception", |message: String| -> Result<Value, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, message))
        });
        environment
            .add_function("strftime_now", |format: &str| strftime(ZonedDateTime::now().datetime(), format));
        environment.add_filter("tojson", tojson);
        // Jinja's lexer does the same, also within string literals.
        let source = source.replace("\r\n", "\n").replace('\r', "\n");
        environment.add_template_owned(NAME, without_generation_tags(&source)).map_err(broken)?;
        Ok(Self { environment })
    }

    /// Renders in at most `fuel` instructions.
    pub(crate) fn render(&self, context: &impl Serialize, fuel: u64) -> Result<String, TemplateError> {
        // Clones share the compiled template.
        let mut environment = self.environment.clone();
        environment.set_fuel(Some(fuel));
        let template = environment.get_template(NAME);
        let rendered = template.and_then(|template| template.render(Serde(context)));
        rendered.map_err(|error| match error.kind() {
            ErrorKind::InvalidOperation => {
                TemplateError::Refused(error.detail().unwrap_or("no reason given").to_owned())
            }
            ErrorKind::OutOfFuel => TemplateError::OutOfFuel(fuel),
            _ => TemplateError::Broken(error.to_string()),
        })
    }
}

/// `{% generation %}` marks what an assistant wrote for training (transformers) and does nothing here; minijinja knows no
/// such tag. A condition that always holds cuts white space alike.
fn without_generation_tags(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(at) = rest.find("{%") {
        let (before, tag) = rest.split_at(at);
        out.push_str(before);
        let end = tag.find("%}").map_or(tag.len(), |end| end + 2);
        let (tag, after) = tag.split_at(end);
        let word = tag.trim_start_matches("{%").trim_end_matches("%}");
        match word.trim_matches(['-', '+']).trim() {
            "generation" => out.push_str(&tag.replace("generation", "if true")),
            "endgeneration" => out.push_str(&tag.replace("endgeneration", "endif")),
            _ => out.push_str(tag),
        }
        rest = after;
    }
    out + rest
}

/// Formats as Python does a time without a zone. Unknown directives stay as they are.
fn strftime(time: DateTime, format: &str) -> String {
    let mut out = String::new();
    let mut rest = format;
    while let Some((before, after)) = rest.split_once('%') {
        out.push_str(before);
        let from_letter = after.trim_start_matches(['-', '_', '0', '^', 'E', 'O', ':']);
        let flags = &after[..after.len() - from_letter.len()];
        let mut letters = from_letter.chars();
        match letters.next().and_then(|letter| directive(time, flags, letter)) {
            Some(text) => {
                out.push_str(&text);
                rest = letters.as_str();
            }
            None => {
                out.push('%');
                rest = after;
            }
        }
    }
    out + rest
}

fn directive(time: DateTime, flags: &str, letter: char) -> Option<String> {
    let text = match letter {
        'z' | 'Z' => String::new(),
        'f' => format!("{:06}", time.subsec_nanosecond() / 1000),
        's' => time.to_zoned_datetime(TimeZone::system()).ok()?.timestamp().as_second().to_string(),
        // Python does not know this directive.
        'N' => return None,
        _ => {
            let padding = String::from_iter(flags.chars().rfind(|flag| "-_0".contains(*flag)));
            let posix = Config::new().custom(PosixCustom::new());
            BrokenDownTime::from(time).to_string_with_config(&posix, format!("%{padding}{letter}")).ok()?
        }
    };
    Some(if flags.contains('^') { text.to_uppercase() } else { text })
}

/// transformers' `tojson`, which is `json.dumps` without HTML escapes.
fn tojson(value: &Value, ensure_ascii: Option<bool>, arguments: Kwargs) -> Result<String, Error> {
    let is_set = |name: &str| {
        let flag = arguments.get::<Option<Value>>(name);
        flag.map(|flag| flag.is_some_and(|flag| flag.is_true()))
    };
    let indent = arguments.get::<Option<Value>>("indent")?.and_then(|indent| {
        let spaces = indent.as_usize().map(|width| " ".repeat(width.min(MAX_INDENT)));
        spaces.or_else(|| Some(indent.as_str()?.chars().take(MAX_INDENT).collect()))
    });
    let separators = match arguments.get::<Option<Value>>("separators")? {
        Some(pair) => Some((pair.get_item_by_index(0)?.to_string(), pair.get_item_by_index(1)?.to_string())),
        None => None,
    };
    let style = Style {
        ensure_ascii: is_set("ensure_ascii")? || ensure_ascii == Some(true),
        indent,
        separators,
        sort_keys: is_set("sort_keys")?,
    };
    arguments.assert_all_used()?;
    let value = serde_json::to_value(value);
    let value = value.map_err(|error| Error::new(ErrorKind::InvalidOperation, error.to_string()))?;
    Ok(style.dumps(&value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(source: &str) -> String {
        let context = json!({ "x": { "b": [1.0, 1e-5, 1e16, []], "a": "é🍐<" }, "text": "c\r\nd" });
        Jinja::new(source).unwrap().render(&context, 1000).unwrap()
    }

    #[test]
    fn template_line_endings_are_normalised() {
        let source = "a\r\n  {% if true %}\r\n{{ 'b\r\n' }}{{ text }}\r{{ '\\r' }}{% endif %}e\r\n";
        assert_eq!(render(source), "a\nb\nc\r\nd\n\re");
    }

    #[test]
    fn tojson_matches_python() {
        for (arguments, expected) in [
            ("", r#"{"b": [1.0, 1e-05, 1e+16, []], "a": "é🍐<"}"#),
            (
                "sort_keys=true, separators=(',', ':'), ensure_ascii=True",
                r#"{"a":"\u00e9\ud83c\udf50<","b":[1.0,1e-05,1e+16,[]]}"#,
            ),
            ("indent=1", "{\n \"b\": [\n  1.0,\n  1e-05,\n  1e+16,\n  []\n ],\n \"a\": \"é🍐<\"\n}"),
        ] {
            assert_eq!(render(&format!("{{{{ x | tojson({arguments}) }}}}")), expected);
        }
    }

    #[test]
    fn strftime_matches_python() {
        let time = jiff::civil::datetime(2024, 2, 5, 15, 4, 9, 120_000);
        for (format, expected) in [
            ("%d %b %Y", "05 Feb 2024"),
            ("%A, %B %-d, %y", "Monday, February 5, 24"),
            ("%F %T.%f%z%Z", "2024-02-05 15:04:09.000120"),
            ("%I:%M %p|%e|%j|%U", "03:04 PM| 5|036|05"),
            ("%c|%x|%X", "Mon Feb  5 15:04:09 2024|02/05/24|15:04:09"),
            (
                "%-I|%_m|%0e|%k|%l|%P|%r|%R|%D|%h|%n|%t",
                "3| 2|05|15| 3|pm|03:04:09 PM|15:04|02/05/24|Feb|\n|\t",
            ),
            ("%C|%G|%g|%V|%W|%u|%w|%-j|%N", "20|2024|24|06|06|1|1|36|%N"),
            ("%^a %-B %Oy年", "MON February 24年"),
            ("%%Y %Q %é 100%", "%Y %Q %é 100%"),
        ] {
            assert_eq!(strftime(time, format), expected, "{format}");
        }
    }
}
