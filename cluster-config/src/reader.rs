//! Reads the values of a TOML table, and notes a problem for each wrong one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use pomona_common::{HostPort, ModelName, limits};
use toml::{Table, Value};

pub(crate) struct Reader<'a> {
    pub(crate) problems: &'a mut Vec<String>,
}

impl Reader<'_> {
    /// Calls `entry` with the full name of every setting; those it does not know are problems.
    pub(crate) fn section(
        &mut self,
        table: &Table,
        prefix: &str,
        mut entry: impl FnMut(&mut Self, &str, &Value) -> bool,
    ) {
        for (key, value) in table {
            let name = if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
            if !entry(self, &name, value) {
                self.problems.push(format!("{name}: no such setting"));
            }
        }
    }

    pub(crate) fn nested(
        &mut self,
        name: &str,
        value: &Value,
        entry: impl FnMut(&mut Self, &str, &Value) -> bool,
    ) {
        match value.as_table() {
            Some(table) => self.section(table, name, entry),
            None => self.problems.push(format!("{name}: must be a table")),
        }
    }

    /// Reads a table whose keys are names of models. `entry` gets the full name of each model's section.
    pub(crate) fn by_model<T>(
        &mut self,
        section: &str,
        value: &Value,
        mut entry: impl FnMut(&mut Self, &str, &ModelName, &Value) -> T,
    ) -> BTreeMap<ModelName, T> {
        let mut models = BTreeMap::new();
        if value.as_table().is_some_and(|table| table.len() > limits::MODELS) {
            self.problems.push(format!("{section}: has more models than the catalogue can hold"));
            return models;
        }
        self.nested(section, value, |reader, name, value| {
            match name.get(section.len() + 1..).unwrap_or_default().parse::<ModelName>() {
                Ok(model) => {
                    let read = entry(reader, name, &model, value);
                    models.insert(model, read);
                }
                Err(_) => reader.problems.push(format!("{name}: is not a valid model name")),
            }
            true
        });
        models
    }

    pub(crate) fn expect<T>(&mut self, name: &str, value: Option<T>, expected: &str, target: &mut T) {
        match value {
            Some(value) => *target = value,
            None => self.problems.push(format!("{name}: must be {expected}")),
        }
    }

    pub(crate) fn text(&mut self, name: &str, value: &Value, target: &mut String) {
        self.expect(name, value.as_str().map(str::to_owned), "a string", target);
    }

    /// Reads one of a few words, which `expected` lists.
    pub(crate) fn word<T: FromStr>(&mut self, name: &str, value: &Value, expected: &str, target: &mut T) {
        self.expect(name, value.as_str().and_then(|text| text.parse().ok()), expected, target);
    }

    pub(crate) fn boolean(&mut self, name: &str, value: &Value, target: &mut bool) {
        self.expect(name, value.as_bool(), "true or false, without quotes", target);
    }

    pub(crate) fn number<T: TryFrom<i64>>(&mut self, name: &str, value: &Value, target: &mut T) {
        let number = value.as_integer().and_then(|number| T::try_from(number).ok());
        let expected = match value {
            Value::String(text) if text.trim().parse::<u64>().is_ok() => "a number without quotes",
            Value::Integer(0..) => "a smaller number",
            _ => "a whole number, not negative",
        };
        self.expect(name, number, expected, target);
    }

    pub(crate) fn path(&mut self, name: &str, value: &Value, target: &mut PathBuf) {
        self.expect(name, value.as_str().map(PathBuf::from), "a path", target);
    }

    pub(crate) fn optional_path(&mut self, name: &str, value: &Value, target: &mut Option<PathBuf>) {
        self.expect(name, value.as_str().map(|path| Some(path.into())), "a path", target);
    }

    pub(crate) fn address(&mut self, name: &str, value: &Value, target: &mut SocketAddr) {
        let address = value.as_str().and_then(|text| text.parse().ok());
        self.expect(name, address, "an address and port like \"127.0.0.1:7710\"", target);
    }

    pub(crate) fn origins(&mut self, name: &str, value: &Value, target: &mut Vec<String>) {
        let text = |item: &Value| item.as_str().and_then(origin);
        let origins = value.as_array().and_then(|list| list.iter().map(text).collect());
        self.expect(name, origins, "a list of origins like [\"http://localhost:3000\"]", target);
    }

    pub(crate) fn key_names(&mut self, name: &str, value: &Value, target: &mut Option<Vec<String>>) {
        let text = |item: &Value| item.as_str().map(str::to_owned);
        let names = value.as_array().and_then(|list| list.iter().map(text).collect());
        self.expect(name, names.map(Some), "a list of key names like [\"prometheus\"]", target);
    }

    pub(crate) fn addresses(&mut self, name: &str, value: &Value, target: &mut Vec<HostPort>) {
        let addresses = value.as_array().filter(|list| !list.is_empty()).and_then(|list| {
            list.iter().map(|item| HostPort::parse(item.as_str()?, HostPort::COORDINATOR_PORT).ok()).collect()
        });
        self.expect(
            name,
            addresses,
            "a list of addresses like [\"127.0.0.1:7712\", \"mini.example\"]",
            target,
        );
    }
}

/// An origin as browsers send it: scheme, host and port.
pub(crate) fn origin(text: &str) -> Option<String> {
    let text = text.trim().trim_end_matches('/');
    let (scheme, host) = text.split_once("://")?;
    let is_plain = |part: &str, more: &str| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(c))
    };
    (is_plain(scheme, "+.-") && is_plain(host, ".-:[]_")).then(|| text.to_owned())
}
