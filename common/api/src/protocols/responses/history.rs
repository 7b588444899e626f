//! The conversation of a response: resolves what a request refers to, and stores what later requests may refer to.

use std::sync::Arc;

use pomona_common::failure::InvalidCode;
use pomona_common::hex;
use pomona_common::{Failure, limits};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::access::response_store::{CallerStore, Name};
use crate::request::body::{TOO_LARGE_REMEDY, old_images};
use crate::request::fields::{boolean, missing, shown, text, wrong_type};
use crate::request::size::Size;

const PREVIOUS: &str = "previous_response_id";

/// An item of a request's conversation.
pub(super) struct InputItem {
    /// Its place in the request, for messages.
    pub(super) at: String,
    pub(super) item: Value,
    /// Its name, if it came from the store.
    name: Option<String>,
}

/// Reads stored items, up to the size of a body: a few references must not expand to gigabytes.
struct Resolver<'a> {
    store: &'a CallerStore,
    bytes: usize,
    values: usize,
}

/// Takes the items of a request out of its fields: those of the previous response, then `input`. Also returns the bytes
/// that came from the store.
pub(super) fn resolve(
    fields: &mut Map<String, Value>,
    store: &CallerStore,
) -> Result<(Vec<InputItem>, usize), Failure> {
    let mut resolver = Resolver { store, bytes: 0, values: 0 };
    let mut items = match text(fields, PREVIOUS)?.filter(|id| !id.is_empty()) {
        Some(id) => resolver.response(&id)?,
        None => Vec::new(),
    };
    let input = match fields.remove("input") {
        None | Some(Value::Null) if items.is_empty() => return Err(missing("input")),
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(text)) => vec![json!({ "role": "user", "content": text })],
        Some(Value::Array(input)) => input,
        Some(_) => return Err(wrong_type("input", "a string or a list of items")),
    };
    if items.len() + input.len() > limits::MESSAGES {
        let (count, most) = (items.len() + input.len(), limits::MESSAGES);
        let text = format!("the conversation has {count} items, and may have at most {most}");
        return Err(Failure::invalid("input", InvalidCode::InvalidValue, text));
    }
    for (i, item) in input.into_iter().enumerate() {
        let at = format!("input[{i}]");
        items.push(if is_reference(&item) {
            let id = item["id"].as_str().ok_or_else(|| missing(&format!("{at}.id")))?;
            resolver.item(&at, id)?.ok_or_else(|| not_stored(&at, "item", id))?
        } else {
            InputItem { at, item, name: None }
        });
    }
    Ok((items, resolver.bytes))
}

/// The `type` of a reference is optional.
fn is_reference(item: &Value) -> bool {
    item["type"] == "item_reference"
        || (item["type"].is_null() && item["role"].is_null() && item["id"].is_string())
}

impl Resolver<'_> {
    fn response(&mut self, id: &str) -> Result<Vec<InputItem>, Failure> {
        let unknown = || not_stored(PREVIOUS, "response", id);
        let names = self.store.get(&Name::Response(id.to_owned()));
        let names: Option<Vec<String>> = names.and_then(|names| serde_json::from_str(&names).ok());
        let names = names.ok_or_else(unknown)?;
        if let Some(list) = self.without_old_images(&names) {
            let items: Value = serde_json::from_slice(&list).map_err(|_| unknown())?;
            self.count(PREVIOUS, list.len(), &items)?;
            let item = |item: &Value| InputItem { at: PREVIOUS.to_owned(), item: item.clone(), name: None };
            return Ok(items.as_array().into_iter().flatten().map(item).collect());
        }

        let item = |name: &String| self.item(PREVIOUS, name)?.ok_or_else(unknown);
        names.iter().map(item).collect()
    }

    /// The items as one JSON list, if they are too large and leaving out old images mends that.
    fn without_old_images(&self, names: &[String]) -> Option<Vec<u8>> {
        let texts = names.iter().map(|name| self.store.get(&Name::Item(name.clone())));
        let texts: Vec<Arc<str>> = texts.collect::<Option<_>>()?;
        let (bytes, most) = (texts.iter().map(|text| text.len()).sum::<usize>(), limits::CHAT_BODY_BYTES);
        // The last turn had at most a body from the store, and one from its client.
        if bytes <= most || bytes > 2 * most {
            return None;
        }

        let mut list = format!("[{}]", texts.join(",")).into_bytes();
        old_images::leave_out(&mut list, most).then_some(list)
    }

    fn item(&mut self, at: &str, name: &str) -> Result<Option<InputItem>, Failure> {
        let Some(text) = self.store.get(&Name::Item(name.to_owned())) else {
            return Ok(None);
        };
        let Ok(item) = serde_json::from_str(&text) else {
            return Ok(None);
        };
        self.count(at, text.len(), &item)?;
        Ok(Some(InputItem { at: at.to_owned(), item, name: Some(name.to_owned()) }))
    }

    fn count(&mut self, at: &str, bytes: usize, parsed: &Value) -> Result<(), Failure> {
        self.bytes += bytes;
        self.values += Size::of_value(parsed).values;
        for (count, most, what) in [
            (self.bytes, limits::CHAT_BODY_BYTES, "bytes"),
            (self.values, limits::JSON_VALUES, "JSON values"),
        ] {
            if count > most {
                let text = format!(
                    "the stored items have {count} {what} or more, and the limit is {most}: {TOO_LARGE_REMEDY}"
                );
                return Err(Failure::invalid(at, InvalidCode::BodyTooLarge, text));
            }
        }
        Ok(())
    }
}

fn not_stored(at: &str, kind: &str, id: &str) -> Failure {
    let text = format!(
        "the {kind} `{}` is not stored here: an endpoint keeps recent responses in memory, for the key that made them. \
         Set `store: false`, and send the whole conversation in `input`",
        shown(id)
    );
    Failure::invalid(at, InvalidCode::InvalidValue, text)
}

/// Stores a response while it is made.
#[derive(Debug)]
pub(super) struct Recorder {
    store: CallerStore,
    /// Names of the input's items.
    input: Vec<String>,
    /// New items by name, until the request is accepted: a refused one must not evict conversations.
    pending: Vec<(String, Arc<str>)>,
}

impl Recorder {
    /// `None` with `store: false`.
    pub(super) fn start(
        fields: &Map<String, Value>,
        store: &CallerStore,
        items: Vec<InputItem>,
    ) -> Result<Option<Self>, Failure> {
        if boolean(fields, "store")? == Some(false) {
            return Ok(None);
        }
        let mut pending = Vec::new();
        let name = |InputItem { item, name, .. }| {
            name.unwrap_or_else(|| {
                let text = item.to_string();
                let hash = Sha256::digest(&text);
                let name = hex::encode(&hash[..16]);
                pending.push((name.clone(), text.into()));
                name
            })
        };
        let input = items.into_iter().map(name).collect();
        Ok(Some(Self { store: store.clone(), input, pending }))
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.pending.iter().map(|(_, text)| text.len()).sum()
    }

    pub(super) fn store_input(&mut self) {
        for (name, text) in std::mem::take(&mut self.pending) {
            self.store.put(Name::Item(name), text);
        }
    }

    pub(super) fn item(&self, item: &Value) {
        if let Some(id) = item["id"].as_str() {
            self.store.put(Name::Item(id.to_owned()), item.to_string());
        }
    }

    /// Stores a response with the items that it has.
    pub(super) fn response(&self, id: &str, output: &[Value]) {
        output.iter().for_each(|item| self.item(item));
        let ids = output.iter().filter_map(|item| item["id"].as_str());
        let names: Value = self.input.iter().map(String::as_str).chain(ids).collect();
        self.store.put(Name::Response(id.to_owned()), names.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_conversation_goes_on_without_its_oldest_images() {
        let store = CallerStore::default();
        let url = format!("data:image/png;base64,{}", "A".repeat(limits::CHAT_BODY_BYTES / 3));
        store.put(Name::Item("image".into()), json!({ "role": "user", "image_url": url }).to_string());
        for (count, kept) in [(2, 2), (4, 2)] {
            store.put(Name::Response("last".into()), json!(vec!["image"; count]).to_string());
            let (items, _) =
                resolve(&mut Map::from_iter([(PREVIOUS.to_owned(), "last".into())]), &store).unwrap();
            let whole = items.iter().skip_while(|one| one.item["image_url"] != url);
            assert_eq!((items.len(), whole.count()), (count, kept));
        }
    }

    #[test]
    fn reference_expansion_is_capped_at_the_body_limit() {
        let store = CallerStore::default();
        let item = json!({ "content": vec![0; limits::JSON_VALUES / 2] });
        store.put(Name::Item("msg_1".into()), item.to_string());
        for (references, fits) in [(1, true), (2, false)] {
            let input = vec![json!({ "id": "msg_1" }); references];
            let mut fields = Map::from_iter([("input".to_owned(), input.into())]);
            assert_eq!(resolve(&mut fields, &store).is_ok(), fits);
        }
    }
}
