use super::*;

#[test]
fn every_way_to_save_a_list_gives_the_same_prices() {
    let german = "Preise für 2026;;\r\n\r\nItem;Name;Price (EUR)\r\nEnergy;;0,30 €\r\n;;\r\npurchase;;1.400 €\r\nrent; büro ;1,125\r\n";
    let utf16 = |unit: fn(u16) -> [u8; 2], text: String| text.encode_utf16().flat_map(unit).collect();
    let files: [Vec<u8>; 6] = [
        "item,name,price\nenergy,,3.0E-01\npurchase,,1400\nrent,büro,1.125".into(),
        "\u{feff}price,item,name,note\r$.30,energy,,\r\"$1,400.00\",purchase,,new\r1.125,rent,büro,".into(),
        german.into(),
        german
            .replace('€', "\u{80}")
            .chars()
            .map(|sign| sign as u8)
            .collect(),
        utf16(u16::to_le_bytes, format!("\u{feff}{}", german.replace(';', "\t"))),
        utf16(u16::to_be_bytes, german.into()),
    ];
    for file in files {
        let list = PriceList::parse(&file).unwrap();
        let prices =
            [Item::Energy, Item::Purchase, Item::Rent, Item::Input].map(|item| list.get(item, "büro"));
        assert_eq!(prices, [Some(0.3), Some(1400.0), Some(1.125), None], "{file:?}");
    }
}

#[test]
fn nothing_is_guessed() {
    for (rows, cause) in [
        ("", "no prices"),
        (
            "purchase,,1.400",
            "line 2: `1.400` may have thousands or decimals",
        ),
        ("\n\nenergy,,0,30", "line 4: `0,30` is two cells"),
        ("energy,,-1", "not a price"),
        ("energy,,", "not a price"),
        ("energy,,NaN", "not a price"),
        ("purchase,,2K", "not a price"),
        ("power,,1", "not one of energy"),
        ("energy,,$1\nrent,,1 €", "one currency"),
        ("rent,a,1\nrent,a,2", "line 3: an earlier line"),
    ] {
        let error = PriceList::parse(format!("item,name,price\n{rows}").as_bytes()).unwrap_err();
        assert!(error.contains(cause), "{rows}: {error}");
    }
}
