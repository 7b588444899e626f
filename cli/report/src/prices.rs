//! A team's price list, from CSV as spreadsheets of any locale save it.

mod amount;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use rows::{Entry, entries};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    Energy,
    Rent,
    /// No price: the hours that a provider bills at least.
    MinimumHours,
    Purchase,
    Input,
    CachedInput,
    Output,
}

/// Each item with its name in the list, and what its price is for.
pub(crate) const ITEMS: [(Item, &str, &str); 7] = [
    (Item::Energy, "energy", "kWh"),
    (Item::Rent, "rent", "hour"),
    (Item::MinimumHours, "minimum_hours", "rental"),
    (Item::Purchase, "purchase", "machine"),
    (Item::Input, "input", "million tokens"),
    (Item::CachedInput, "cached_input", "million tokens"),
    (Item::Output, "output", "million tokens"),
];

/// Prices by item, and by machine or model; an empty name stands for all others.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PriceList {
    pub(crate) prices: BTreeMap<(Item, String), f64>,
    /// Empty if the list names none.
    pub(crate) currency: String,
}

impl PriceList {
    pub fn get(&self, item: Item, name: &str) -> Option<f64> {
        [name, ""].into_iter().find_map(|name| self.prices.get(&(item, name.to_owned())).copied())
    }

    pub fn currency(&self) -> &str {
        &self.currency
    }

    pub fn energy_cost(&self, joules: f64) -> Option<f64> {
        Some(joules / 3.6e6 * self.get(Item::Energy, "")?)
    }

    /// Reads a file's text; an error is one sentence with the cause.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let entries = b",;\t|".iter().find_map(|delimiter| entries(&text, *delimiter));
        let entries = entries.ok_or("no row has the headings `item`, `name` and `price`")??;
        let currency = only_currency(&entries)?;
        let marks: BTreeSet<char> = entries.iter().filter_map(|entry| entry.amount.decimal_mark()).collect();
        let mark = marks.first().copied().filter(|_| marks.len() == 1);
        let mut prices = BTreeMap::new();
        for entry in entries {
            let line = entry.line;
            let price = entry.amount.value(mark).map_err(|why| format!("line {line}: {why}"))?;
            if prices.insert((entry.item, entry.name), price).is_some_and(|earlier| earlier != price) {
                return Err(format!(
                    "line {line}: an earlier line has another price for the same item and name"
                ));
            }
        }
        if prices.is_empty() {
            return Err("there are no prices below the headings".into());
        }
        Ok(Self { prices, currency })
    }
}

fn only_currency(entries: &[Entry]) -> Result<String, String> {
    let mut named: BTreeSet<&str> =
        entries.iter().flat_map(|entry| &entry.currencies).map(String::as_str).collect();
    for (symbol, codes) in
        [("€", "EUR"), ("£", "GBP"), ("₹", "INR"), ("¥", "JPY CNY"), ("$", "USD CAD AUD NZD SGD HKD")]
    {
        if codes.split(' ').any(|code| named.contains(code)) {
            named.remove(symbol);
        }
    }
    match Vec::from_iter(named).as_slice() {
        many @ [_, _, ..] => Err(format!("prices are in {}: use one currency", many.join(" and "))),
        one => Ok(one.concat()),
    }
}
