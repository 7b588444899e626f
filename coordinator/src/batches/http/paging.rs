//! Pages of files and jobs. A cursor is an id, and stands for the number of its record.

use std::collections::VecDeque;

use pomona_api::fields;
use pomona_common::{BatchDialect, BatchOwner, Failure, limits};
use serde_json::{Map, Value, json};

/// Recently deleted records, so that a client can delete while it pages.
#[derive(Debug, Default)]
pub(super) struct Tombstones(VecDeque<(BatchOwner, String, u64)>);

impl Tombstones {
    pub(super) fn add(&mut self, owner: BatchOwner, id: &str, number: u64) {
        if self.0.len() as u64 >= limits::BATCH_FILES + limits::BATCH_JOBS {
            self.0.pop_front();
        }
        self.0.push_back((owner, id.to_owned(), number));
    }

    pub(super) fn number(&self, owner: BatchOwner, id: &str) -> Option<u64> {
        let found = self.0.iter().find(|entry| entry.0 == owner && entry.1 == id);
        found.map(|entry| entry.2)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    Files,
    Jobs(BatchDialect),
}

/// The part of a list that a query asks for. Cursors are numbers of records.
#[derive(Debug)]
pub(super) struct PageRequest {
    limit: usize,
    is_oldest_first: bool,
    after: Option<u64>,
    before: Option<u64>,
}

impl PageRequest {
    /// `number_of` looks up the id in a cursor.
    pub(super) fn parse(
        query: &Map<String, Value>,
        listing: Listing,
        number_of: impl Fn(&str) -> Option<u64>,
    ) -> Result<Self, Failure> {
        let cursor = |name: &str| -> Result<Option<u64>, Failure> {
            let unknown = || fields::out_of_range(name, "an id from this list: start again without it");
            let id = fields::text(query, name)?;
            id.map(|id| number_of(&id).ok_or_else(unknown)).transpose()
        };
        let (default, most, after, before) = match listing {
            Listing::Files => (10_000, 10_000, cursor("after")?, None),
            Listing::Jobs(BatchDialect::OpenAi) => (20, 100, cursor("after")?, None),
            Listing::Jobs(BatchDialect::Anthropic) => (20, 1000, cursor("after_id")?, cursor("before_id")?),
        };
        let order = fields::text(query, "order")?.filter(|_| listing == Listing::Files);
        let is_oldest_first = match order.as_deref() {
            None | Some("desc") => false,
            Some("asc") => true,
            Some(_) => return Err(fields::out_of_range("order", "`asc` or `desc`")),
        };
        Ok(Self {
            limit: fields::integer(query, "limit", 1, most)?.unwrap_or(default) as usize,
            is_oldest_first,
            after,
            before,
        })
    }

    /// Renders this page of `records`, which have their numbers and come newest first.
    pub(super) fn page<T>(&self, mut records: Vec<(u64, T)>, render: impl Fn(T) -> Value) -> Value {
        if self.is_oldest_first {
            records.reverse();
        }
        let precedes = |one: u64, other: u64| {
            if self.is_oldest_first { one < other } else { one > other }
        };
        records.retain(|(number, _)| {
            self.after.is_none_or(|after| precedes(after, *number))
                && self.before.is_none_or(|before| precedes(*number, before))
        });
        let surplus = records.len().saturating_sub(self.limit);
        // A page before a cursor ends at that cursor.
        let skipped = self.before.map_or(0, |_| surplus);
        let page = records.into_iter().skip(skipped).take(self.limit);
        let data: Vec<_> = page.map(|(_, record)| render(record)).collect();
        json!({
            "object": "list",
            "first_id": data.first().map(|first| &first["id"]),
            "last_id": data.last().map(|last| &last["id"]),
            "has_more": surplus > 0,
            "data": data,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::parameters::query;
    use super::super::samples::owner;
    use super::*;

    const ANTHROPIC: Listing = Listing::Jobs(BatchDialect::Anthropic);

    /// A page of the records 6 to 1, of which 4 was deleted.
    fn page(listing: Listing, text: &str) -> Result<Value, Failure> {
        let request = PageRequest::parse(&query(text), listing, |id| id.parse().ok())?;
        let records = Vec::from([6, 5, 3, 2, 1].map(|number: u64| (number, number)));
        Ok(request.page(records, |number| json!({ "id": number })))
    }

    #[test]
    fn pages_continue_at_their_cursor_in_both_directions() {
        for (listing, text, ids, has_more) in [
            (Listing::Files, "after=", vec![6, 5, 3, 2, 1], false),
            (Listing::Files, "limit=2&after=4", vec![3, 2], true),
            (Listing::Files, "limit=2&after=3&order=asc", vec![5, 6], false),
            (Listing::Jobs(BatchDialect::OpenAi), "after=1", vec![], false),
            (ANTHROPIC, "limit=2&after_id=6", vec![5, 3], true),
            (ANTHROPIC, "limit=2&before_id=1", vec![3, 2], true),
            (ANTHROPIC, "limit=2&before_id=3", vec![6, 5], false),
        ] {
            let data: Vec<_> = ids.iter().map(|id: &u64| json!({ "id": id })).collect();
            let expected = json!({
                "object": "list", "first_id": ids.first(), "last_id": ids.last(), "has_more": has_more, "data": data,
            });
            assert_eq!(page(listing, text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_list_parameters_are_refused() {
        for text in ["limit=0", "limit=10001", "limit=many", "order=up", "after=unknown"] {
            assert!(page(Listing::Files, text).is_err(), "{text}");
        }
    }

    #[test]
    fn tombstones_are_private_and_bounded() {
        let mut tombstones = Tombstones::default();
        for number in 0..=limits::BATCH_FILES + limits::BATCH_JOBS {
            tombstones.add(owner(1), &number.to_string(), number);
        }
        assert_eq!(tombstones.number(owner(1), "0"), None);
        assert_eq!(tombstones.number(owner(1), "1"), Some(1));
        assert_eq!(tombstones.number(owner(2), "1"), None);
    }
}
