//! Reads a server's JSON in bounded memory. A whole `Value` can take ninety times the size of its text.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Values that are kept of one response: those of about 40,000 files.
const MAX_VALUES: usize = 250_000;

/// Parses JSON, and keeps only the named fields of its objects.
pub(super) fn fields(json: &[u8], names: &[&str]) -> serde_json::Result<Value> {
    first_items(json, names, usize::MAX)
}

/// As [`fields`], and keeps only the first items of each list.
pub(super) fn first_items(json: &[u8], names: &[&str], max_items: usize) -> serde_json::Result<Value> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let filter = Filter { names, max_items, values_left: &Cell::new(MAX_VALUES) };
    let value = filter.deserialize(&mut reader)?;
    reader.end().map(|()| value)
}

#[derive(Clone, Copy)]
struct Filter<'a> {
    names: &'a [&'a str],
    max_items: usize,
    values_left: &'a Cell<usize>,
}

impl<'de> DeserializeSeed<'de> for Filter<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        let left = self.values_left.get().checked_sub(1);
        self.values_left.set(left.ok_or_else(|| Error::custom("the list is too long"))?);
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Filter<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while items.len() < self.max_items {
            match list.next_element_seed(self)? {
                Some(item) => items.push(item),
                None => return Ok(items.into()),
            }
        }
        while list.next_element::<IgnoredAny>()?.is_some() {}
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(name) = object.next_key::<String>()? {
            if self.names.contains(&name.as_str()) {
                kept.insert(name, object.next_value_seed(self)?);
            } else {
                object.next_value::<IgnoredAny>()?;
            }
        }
        Ok(kept.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_named_fields_and_first_items_are_kept() {
        let many = "{},".repeat(MAX_VALUES);
        let text = format!(r#"[{{"id":"a","tags":[{many}0]}},{{"id":[null,true]}},{{"id":-1.5}},{many}0]"#);
        assert_eq!(
            first_items(text.as_bytes(), &["id"], 3).unwrap(),
            json!([{ "id": "a" }, { "id": [null, true] }, { "id": -1.5 }])
        );
        let refusal = fields(text.as_bytes(), &["id"]).unwrap_err().to_string();
        assert!(refusal.contains("too long"), "{refusal}");
        assert!(fields(b"[] []", &[]).is_err() && fields("[".repeat(100_000).as_bytes(), &[]).is_err());
    }
}
