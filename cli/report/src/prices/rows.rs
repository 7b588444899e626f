//! The headings and rows of a price list.

use csv::StringRecord;

use super::amount::{Amount, is_currency};
use super::{ITEMS, Item};

/// Bounds the work for each row.
const MAX_COLUMNS: usize = 64;

pub(super) struct Entry {
    pub(super) line: usize,
    pub(super) item: Item,
    pub(super) name: String,
    pub(super) amount: Amount,
    /// Those that its amount, its unit, its own cell or the heading name.
    pub(super) currencies: Vec<String>,
}

/// The rows with a price below the headings; `None` if this delimiter finds no headings.
pub(super) fn entries(text: &str, delimiter: u8) -> Option<Result<Vec<Entry>, String>> {
    let mut builder = csv::ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true).trim(csv::Trim::All);
    let mut rows = builder.from_reader(text.as_bytes()).into_records().flatten();
    let headings =
        rows.find(|row| ["item", "name", "price"].iter().all(|name| columns(row, name).count() > 0))?;
    if columns(&headings, "price").count() > 1 {
        return Some(Err("several columns have prices: keep one".into()));
    }
    let entries = rows.filter(|row| !row.as_slice().starts_with('#')).filter_map(|row| {
        // The reader's position is before any empty lines.
        let (line, at) =
            row.position().map_or((0, 0), |position| (position.line() as usize, position.byte() as usize));
        let line = line + text.bytes().skip(at).take_while(|byte| *byte == b'\n').count();
        entry(line, &row, &headings, delimiter).map_err(|why| format!("line {line}: {why}")).transpose()
    });
    Some(entries.collect())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '/', '(', ')', '[', ']']).filter(|word| !word.is_empty())
}

/// The columns whose heading begins with this word.
fn columns(headings: &StringRecord, name: &str) -> impl Iterator<Item = usize> {
    let begins = move |heading| words(heading).next().is_some_and(|word| word.eq_ignore_ascii_case(name));
    (0..headings.len().min(MAX_COLUMNS)).filter(move |column| begins(&headings[*column]))
}

fn entry(
    line: usize,
    row: &StringRecord,
    headings: &StringRecord,
    delimiter: u8,
) -> Result<Option<Entry>, String> {
    let cell = |heading| columns(headings, heading).find_map(|column| row.get(column)).unwrap_or_default();
    let [written, name, price] = ["item", "name", "price"].map(cell);
    let price_column = columns(headings, "price").next().unwrap_or_default();
    // A price in another column is a mistake, and no row to skip.
    if price.is_empty() && row.iter().all(|cell| Amount::parse(cell).is_err()) {
        return Ok(None);
    }
    let wanted = written.to_lowercase().replace([' ', '-'], "_");
    let Some((item, _, expected_unit)) = ITEMS.into_iter().find(|(_, name, _)| *name == wanted) else {
        return Err(format!("`{written}` is not one of {}", ITEMS.map(|(_, name, _)| name).join(", ")));
    };
    if matches!(item, Item::Energy | Item::Purchase) && !name.is_empty() {
        return Err(format!("{wanted} has one price for all machines: leave its name empty"));
    }
    if price.is_empty() {
        return Err("its price is empty, and another column has a number".into());
    }
    let with_next = format!("{price},{}", row.get(price_column + 1).unwrap_or_default());
    if delimiter == b',' && Amount::parse(&with_next).is_ok() {
        return Err(format!("`{with_next}` is two cells: write the price with a decimal point"));
    }
    let heading = &*headings[price_column].replace("w/o", "without");
    let of_heading = ["/", "per ", "Per ", "PER "]
        .iter()
        .find_map(|per| heading.split_once(per))
        .map_or("", |(_, unit)| unit);
    let units = [cell("unit"), cell("per"), of_heading];
    if let Some(unit) = units.iter().find(|unit| !is_unit_of(item, unit)) {
        return Err(format!("give the price of {wanted} per {expected_unit}, not `{unit}`"));
    }
    let amount = Amount::parse(price)?;
    let of_cell = cell("currency").to_uppercase();
    let mentioned = [heading, cell("unit")].into_iter().flat_map(words).filter(|word| is_currency(word));
    let currencies =
        mentioned.chain(words(&of_cell)).chain(amount.currency.as_deref()).map(String::from).collect();
    Ok(Some(Entry { line, item, name: name.to_owned(), amount, currencies }))
}

/// Whether a unit such as `EUR/h` or `per 1M tokens` is the item's own, or says nothing.
fn is_unit_of(item: Item, unit: &str) -> bool {
    let unit: String =
        words(unit).filter(|word| !word.eq_ignore_ascii_case("per") && !is_currency(word)).collect();
    let spellings: &[&str] = match item {
        Item::Energy => &["kwh"],
        Item::Rent => &["h", "hr", "hour"],
        Item::MinimumHours => &["h", "hr", "hour", "hours", "rental"],
        Item::Purchase => &["machine", "mini", "each", "piece", "pcs"],
        Item::Input | Item::CachedInput | Item::Output => {
            &["1m", "1mtokens", "mtok", "mtokens", "million", "milliontokens"]
        }
    };
    ["", "unit"].iter().chain(spellings).any(|spelling| unit.eq_ignore_ascii_case(spelling))
}
