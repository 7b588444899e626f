//! A team's price list, from CSV as spreadsheets of any locale save it.

mod amount;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use amount::Amount;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    Energy,
    Rent,
    Purchase,
    Input,
    CachedInput,
    Output,
}

/// Each item with its name in the list, and what its price is for.
pub(crate) const ITEMS: [(Item, &str, &str); 6] = [
    (Item::Energy, "energy", "kWh"),
    (Item::Rent, "rent", "hour"),
    (Item::Purchase, "purchase", "machine"),
    (Item::Input, "input", "million tokens"),
    (Item::CachedInput, "cached_input", "million tokens"),
    (Item::Output, "output", "million tokens"),
];

/// Prices by item, and by machine or model; an empty name stands for all others.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PriceList(pub(crate) BTreeMap<(Item, String), f64>);

struct Entry {
    line: usize,
    item: Item,
    name: String,
    amount: Amount,
}

impl PriceList {
    pub fn get(&self, item: Item, name: &str) -> Option<f64> {
        [name, ""]
            .into_iter()
            .find_map(|name| self.0.get(&(item, name.to_owned())).copied())
    }

    /// Reads a file's bytes; an error is one sentence with the cause.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        if bytes.starts_with(b"PK\x03\x04") {
            return Err("this is a workbook or an archive: save the list as CSV".into());
        }
        let text = decode(bytes).replace("\r\n", "\n").replace('\r', "\n");
        let entries = b",;\t|".iter().find_map(|delimiter| entries(&text, *delimiter));
        let entries = entries.ok_or("no row has the headings `item`, `name` and `price`")??;
        let currencies: BTreeSet<_> = entries
            .iter()
            .filter_map(|entry| entry.amount.currency.as_deref())
            .collect();
        if currencies.len() > 1 {
            return Err(format!(
                "prices are in {}: use one currency",
                Vec::from_iter(currencies).join(" and ")
            ));
        }
        let marks: BTreeSet<char> = entries
            .iter()
            .filter_map(|entry| entry.amount.decimal_mark())
            .collect();
        let mark = marks.first().copied().filter(|_| marks.len() == 1);
        let mut prices = BTreeMap::new();
        for Entry {
            line,
            item,
            name,
            amount,
        } in entries
        {
            let price = amount.value(mark).map_err(|why| format!("line {line}: {why}"))?;
            if prices
                .insert((item, name), price)
                .is_some_and(|earlier| earlier != price)
            {
                return Err(format!(
                    "line {line}: an earlier line has another price for the same item and name"
                ));
            }
        }
        if prices.is_empty() {
            return Err("there are no prices below the headings".into());
        }
        Ok(Self(prices))
    }
}

/// Reads UTF-8, UTF-16 in either byte order, or else Latin-1 with Windows' euro sign.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| {
            bytes
                .iter()
                .map(|byte| if *byte == 0x80 { '€' } else { char::from(*byte) })
                .collect()
        }),
    }
}

/// The rows below the headings; `None` if this delimiter finds no headings.
fn entries(text: &str, delimiter: u8) -> Option<Result<Vec<Entry>, String>> {
    let mut builder = csv::ReaderBuilder::new();
    builder
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .trim(csv::Trim::All);
    let mut rows = builder.from_reader(text.as_bytes()).into_records().flatten();
    let columns = rows.find_map(|row| {
        let column = |name: &str| {
            row.iter().position(|cell| {
                cell.split(' ')
                    .next()
                    .is_some_and(|word| word.eq_ignore_ascii_case(name))
            })
        };
        Some([column("item")?, column("name")?, column("price")?])
    })?;
    let rows = rows.filter(|row| !row.as_slice().is_empty() && !row.as_slice().starts_with('#'));
    let entries = rows.map(|row| {
        // The reader's position is before any empty lines.
        let (line, at) = row.position().map_or((0, 0), |position| {
            (position.line() as usize, position.byte() as usize)
        });
        let line = line + text.bytes().skip(at).take_while(|byte| *byte == b'\n').count();
        entry(line, &row, columns, delimiter).map_err(|why| format!("line {line}: {why}"))
    });
    Some(entries.collect())
}

fn entry(
    line: usize,
    row: &csv::StringRecord,
    [item, name, price]: [usize; 3],
    delimiter: u8,
) -> Result<Entry, String> {
    let [written, name, price, next] =
        [item, name, price, price + 1].map(|column| row.get(column).unwrap_or_default());
    let wanted = written.to_lowercase().replace([' ', '-'], "_");
    let Some((item, ..)) = ITEMS.into_iter().find(|(_, name, _)| *name == wanted) else {
        return Err(format!(
            "`{written}` is not one of {}",
            ITEMS.map(|(_, name, _)| name).join(", ")
        ));
    };
    if matches!(item, Item::Energy | Item::Purchase) && !name.is_empty() {
        return Err(format!(
            "{wanted} has one price for all machines: leave its name empty"
        ));
    }
    if delimiter == b',' && Amount::parse(&format!("{price},{next}")).is_ok() {
        return Err(format!(
            "`{price},{next}` is two cells: write it in quotes, or with a decimal point"
        ));
    }
    Ok(Entry {
        line,
        item,
        name: name.to_owned(),
        amount: Amount::parse(price)?,
    })
}
