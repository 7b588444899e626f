use pomona_common::plain_text::{Encoding, UTF_8};

use super::*;
use crate::sheet;

#[test]
fn price_list_encodings_parse_identically() {
    let german = "Preise für 2026;;\r\n\r\nItem;Name;Price (EUR)\r\nEnergy;;0,30 €\r\n;;\r\npurchase;;1.400 €\r\nrent; büro ;1,125\r\n";
    let utf16 = |unit: fn(u16) -> [u8; 2], text: String| text.encode_utf16().flat_map(unit).collect();
    let files: [Vec<u8>; 6] = [
"item,name,price w/o VAT,unit,currency\nenergy,,0.3,€/kWh,eur\npurchase,,1400\nrent,büro,1.125,per hour,EUR\ninput,,,,".into(),
        "item,name,price\nenergy,,3.0E-01\npurchase,,1400\nrent,büro,1.125".into(),
        "\u{feff}price,item,name,note\r$.30,energy,,\r\"$1,400.00\",purchase,,new\r1.125,rent,büro,".into(),
        german.into(),
        utf16(u16::to_le_bytes, format!("\u{feff}{}", german.replace(';', "\t"))),
        utf16(u16::to_be_bytes, format!("\u{feff}{german}")),
    ];
    let named = ["windows-1252", "macintosh"].map(|label| Encoding::for_label(label.as_bytes()).unwrap());
    let named = named.map(|encoding| (encoding.encode(german).0.into_owned(), encoding));
    for (file, _) in &named {
        let error = sheet::text(file, UTF_8).unwrap_err().to_string();
        assert!(["line 1", "CSV UTF-8", "--encoding"].iter().all(|words| error.contains(words)), "{error}");
    }

    for (file, encoding) in files.into_iter().map(|file| (file, UTF_8)).chain(named) {
        let list = PriceList::parse(&sheet::text(&file, encoding).unwrap()).unwrap();
        let prices =
            [Item::Energy, Item::Purchase, Item::Rent, Item::Input].map(|item| list.get(item, "büro"));
        assert_eq!(prices, [Some(0.3), Some(1400.0), Some(1.125), None], "{file:?}");
    }
}

#[test]
fn ambiguous_price_lists_are_rejected() {
    for (rows, cause) in [
        ("", "no prices"),
        ("purchase,,1.400", "line 2: `1.400` may have thousands or decimals"),
        ("\n\nenergy,,0,30", "line 4: `0,30` is two cells"),
        ("energy,,-1", "not a price"),
        ("rent,0.2,", "another column has a number"),
        ("energy,,NaN", "not a price"),
        ("purchase,,2K", "not a price"),
        ("power,,1", "not one of energy"),
        ("energy,,$1\nrent,,1 €", "one currency"),
        ("rent,a,1\nrent,a,2", "line 3: an earlier line"),
    ] {
        let error = PriceList::parse(&format!("item,name,price\n{rows}")).unwrap_err();
        assert!(error.contains(cause), "{rows}: {error}");
    }
}

#[test]
fn price_unit_columns_are_not_ignored() {
    for (rest, cause) in [
        ("price,unit\nrent,,119,month", "per hour, not `month`"),
        ("price,per\ninput,,0.00015,1K tokens", "per million tokens"),
        ("price,unit\nrent,,119,per MTH", "per hour"),
        ("price per day\nrent,,4", "per hour"),
        ("price,currency\nrent,,1,EUR\nenergy,,1,USD", "EUR and USD"),
        ("price (EUR)\nrent,,$1", "$ and EUR"),
        ("price 2025,price 2026\nrent,,0.1,0.2", "several columns"),
    ] {
        let error = PriceList::parse(&format!("item,name,{rest}")).unwrap_err();
        assert!(error.contains(cause), "{rest}: {error}");
    }
}
