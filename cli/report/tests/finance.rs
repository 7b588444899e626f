//! A small month with round figures, from its records to its report.
#![allow(clippy::unwrap_used, reason = "a test")]

use pomona_common::{MachineRole, Money, NodeId, Prices};
use pomona_ledger::{Fact, Month, Summary, SummaryBuilder, Totals};
use pomona_report::options::Assumptions;
use pomona_report::prices::PriceList;
use serde_json::{Value, json};

const ASSUMPTIONS: Assumptions = Assumptions { life_months: 36, busy_percent: 20 };

/// Half a month: a rented mini works for 73 hours, and a cloud and a laptop get the same tokens each.
fn summary() -> Summary {
    let month: Month = "2026-12".parse().unwrap();
    let [mini, laptop] = [1, 2].map(NodeId::from_bits);
    let cloud = Prices { input: Money::ONE, output: Money::ONE };
    let facts = [(mini, MachineRole::Rented), (laptop, MachineRole::Laptop)].map(|(id, role)| Fact::Joined {
        id,
        name: role.to_string(),
        role,
        at_s: 0,
    });
    let mut builder = SummaryBuilder::new(
        month,
        facts.into(),
        [(("sky".parse().unwrap(), "m".parse().unwrap()), cloud)].into(),
    );
    for (node, cloud, joules) in
        [(Some(mini), None, Some(36e6)), (Some(laptop), None, Some(72e6)), (None, Some("sky"), None)]
    {
        let answer = json!({
            "prompt_tokens": 80_000_000, "cached_tokens": 30_000_000, "completion_tokens": 20_000_000,
            "node": node, "joules": joules, "step_share_ms": 73 * 3_600_000,
        });
        let record = json!({ "at_ms": 0, "model": "m", "class": "batch", "outcome": "finished", "cloud": cloud, "answers": [answer] });
        builder.add(&serde_json::from_value(record).unwrap());
    }
    builder.finish(month.seconds().start + 365 * 3600)
}

fn report(prices: &PriceList) -> Value {
    pomona_report::finance::report(&summary(), prices, &ASSUMPTIONS).json()
}

fn column(table: &Value, name: &str) -> Value {
    table.as_array().unwrap().iter().map(|row| row[name].clone()).collect()
}

#[test]
fn only_a_compacted_month_says_that_its_requests_are_gone() {
    for is_compacted in [false, true] {
        let summary = Summary { is_compacted, ..summary() };
        let notes = pomona_report::finance::report(&summary, &PriceList::default(), &ASSUMPTIONS).notes;
        assert_eq!(notes.iter().any(|note| note.contains("only this month's sums")), is_compacted);
    }
}

#[test]
fn costs_follow_from_the_records_and_the_prices() {
    let list = "item,name,price\nenergy,,0.3 €\nrent,,0.2\nrent,rented,0.1\npurchase,,1440\ninput,,1\ncached_input,m,0.1\noutput,,4";
    let report = report(&PriceList::parse(list).unwrap());
    assert_eq!(column(&report["machines"], "energy_cost"), json!([6.0, null]));
    assert_eq!(report["cost"][0]["total"], 6.0 + 36.5 + 100.0);
    assert_eq!(report["title"], "Pomona in 2026-12, so far");
    assert_eq!(
        report["summary"],
        "The work cost 142.50 € here, and would have cost 399.00 € elsewhere. Requests: 3, tokens: 300,000,000, missed minutes: 0."
    );
    assert_eq!(report["rent"][0]["rent_per_million_tokens"], 0.365);
    assert_eq!(report["total"][0]["total_tok_s"], 76.1);
    assert_eq!(report["total"][0]["metered_percent"], 67);
    assert_eq!(report["total"][0]["cloud_cost"], 100.0);
    assert_eq!(report["total"][0]["cost_elsewhere"], 3.0 * (50.0 + 3.0 + 80.0));
    assert_eq!(report["rent"][0]["rent"], 36.5);
    assert_eq!(report["rent"][0]["used_percent"], 20.0);
    // A new mini takes 200 of 400 million tokens a month.
    assert_eq!(
        column(&report["rent_buy_or_wait"], "monthly_cost"),
        json!([200.0, 146.0 + 100.0, 40.0 + 6.0 + 100.0])
    );
}

#[test]
fn unpriced_usage_has_an_empty_cost() {
    let report = report(&PriceList::default());
    assert!(report["cost"][0]["total"].is_null());
    assert!(report["summary"].to_string().contains("cost 100.00 here without energy and rent. Requests"));
    assert!(report["notes"].to_string().contains("name; a purchase price; a price of energy."));
    assert_eq!(column(&report["machines"], "cost_elsewhere"), json!([null, null]));
    assert_eq!(column(&report["rent_buy_or_wait"], "monthly_cost"), json!([200.0, null, null]));
}

#[test]
fn an_idle_month_costs_its_rent() {
    let joined =
        Fact::Joined { id: NodeId::from_bits(1), name: "mini".into(), role: MachineRole::Rented, at_s: 0 };
    let summary = SummaryBuilder::new(Month::of(0), vec![joined], [].into()).finish(u64::MAX);
    let prices = PriceList::parse("item,name,price\nrent,,1\npurchase,,360").unwrap();
    let report = pomona_report::finance::report(&summary, &prices, &ASSUMPTIONS).json();
    assert_eq!(report["cost"][0]["total"], 31.0 * 24.0);
    assert_eq!(column(&report["rent_buy_or_wait"], "monthly_cost"), json!([0.0, 730.0, 10.0]));
}

#[test]
fn a_providers_minimum_is_booked_once_in_the_month_of_joining() {
    let (id, january_s) = (NodeId::from_bits(1), "2027-01".parse::<Month>().unwrap().seconds().start);
    let joined_s = january_s - 2 * 3600;
    let rents = |minimum: &str, member_hours: u64| {
        let prices = PriceList::parse(&format!("item,name,price\nrent,,1\n{minimum}")).unwrap();
        [joined_s, january_s].map(|at_s| {
            let facts = vec![
                Fact::Joined { id, name: "mini".into(), role: MachineRole::Rented, at_s: joined_s },
                Fact::Left { id, name: "mini".into(), at_s: joined_s + member_hours * 3600 },
            ];
            let summary = SummaryBuilder::new(Month::of(at_s), facts, [].into()).finish(u64::MAX);
            let report = pomona_report::finance::report(&summary, &prices, &ASSUMPTIONS).json();
            report["cost"][0]["rent"].as_f64().unwrap()
        })
    };

    for (minimum, member_hours, expected) in [
        ("minimum_hours,,24", 0, [24.0, 0.0]),
        ("minimum_hours,,24", 10, [24.0, 0.0]),
        ("Minimum hours,mini,24", 30, [24.0, 6.0]),
        ("minimum_hours,,1", 30, [2.0, 28.0]),
        ("minimum_hours,other,24", 10, [2.0, 8.0]),
        ("", 10, [2.0, 8.0]),
    ] {
        assert_eq!(rents(minimum, member_hours), expected, "{minimum} for {member_hours} hours");
    }
}

#[test]
fn a_reinstall_within_the_minimum_is_the_same_rental() {
    let prices = PriceList::parse("item,name,price\nrent,,1\nminimum_hours,,24").unwrap();
    let rent = |memberships: &[(&str, u64, u64)]| {
        let facts = memberships.iter().zip(1..).flat_map(|(&(name, from_h, until_h), number)| {
            let id = NodeId::from_bits(number);
            [
                Fact::Joined { id, name: name.into(), role: MachineRole::Rented, at_s: from_h * 3600 },
                Fact::Left { id, name: name.into(), at_s: until_h * 3600 },
            ]
        });
        let summary = SummaryBuilder::new(Month::of(0), facts.collect(), [].into()).finish(u64::MAX);
        pomona_report::finance::report(&summary, &prices, &ASSUMPTIONS).json()["cost"][0]["rent"].clone()
    };

    assert_eq!(rent(&[("mini", 0, 3), ("mini", 4, 10), ("mini", 11, 24)]), 24.0);
    assert_eq!(rent(&[("mini", 0, 3), ("mini", 4, 30)]), 30.0);
    assert_eq!(rent(&[("mini", 0, 3), ("mini", 48, 50), ("mini", 51, 52)]), 48.0);
    assert_eq!(rent(&[("mini", 0, 3), ("other", 4, 10)]), 48.0);
}

#[test]
fn notes_name_the_hours_of_rent_and_what_the_options_cannot_judge() {
    let with_clouds = report(&PriceList::parse("item,name,price\nrent,,1").unwrap())["notes"].to_string();
    assert!(with_clouds.contains("from a Mac's joining until it left or its lease ended"), "{with_clouds}");
    assert!(!with_clouds.contains("cannot judge") && !with_clouds.contains("refused"), "{with_clouds}");

    let mut builder = SummaryBuilder::new(Month::of(0), Vec::new(), [].into());
    let refusal =
        json!({ "at_ms": 0, "model": "m", "class": "interactive", "outcome": "refused", "answers": [] });
    builder.add(&serde_json::from_value(refusal).unwrap());
    let overloaded = pomona_report::finance::report(&builder.finish(0), &PriceList::default(), &ASSUMPTIONS);

    let notes = overloaded.json()["notes"].to_string();
    assert!(notes.contains("cannot judge") && notes.contains("for m that were refused"), "{notes}");
    assert!(notes.contains("missed minutes: 1") && !notes.contains("Rent counts"), "{notes}");
}

#[test]
fn rented_utilisation_is_capped_at_100_percent() {
    let (month, id): (Month, _) = ("2026-12".parse().unwrap(), NodeId::from_bits(1));
    let joined = Fact::Joined { id, name: "mini".into(), role: MachineRole::Rented, at_s: 0 };
    let mut builder = SummaryBuilder::new(month, vec![joined], [].into());
    let answer = json!({ "node": id, "step_share_ms": 3_000_000 });
    let record = json!({ "at_ms": 0, "model": "m", "class": "batch", "outcome": "finished", "answers": [answer, answer] });
    builder.add(&serde_json::from_value(record).unwrap());
    let summary = builder.finish(month.seconds().start + 3600);
    let report = pomona_report::finance::report(&summary, &PriceList::default(), &ASSUMPTIONS).json();
    assert_eq!(report["rent"][0]["used_percent"], 100.0);
}

#[test]
fn senders_have_joules_and_costs() {
    let prices = PriceList::parse("item,name,price\nenergy,,0.3").unwrap();
    let summary = summary();
    let report = pomona_report::finance::report(&summary, &prices, &ASSUMPTIONS).json();
    let row =
        ["name", "requests", "joules", "energy_cost", "cloud_cost"].map(|name| &report["senders"][0][name]);
    assert_eq!(json!(row), json!(["(unknown)", 3, 108_000_000, 6.0, 100.0]));
    assert!(report["notes"].to_string().contains("The sender (unknown)"));
}

#[test]
fn names_of_senders_stay_text_in_a_spreadsheet() {
    let names = ["=1+1", "@SUM(A1)", "-2", "007", "mar-1", "1e500000"];
    let senders = names.map(|name| Totals { name: name.into(), ..Totals::default() }).into();
    let summary = Summary { senders, ..summary() };
    let csv = pomona_report::finance::report(&summary, &PriceList::default(), &ASSUMPTIONS).csv().unwrap();
    for name in names {
        assert!(csv.contains(&format!("\n'{name},0,")), "{name}: {csv}");
    }
}

#[test]
fn times_and_speeds_are_of_interactive_requests_except_in_the_rows_of_other_classes() {
    let mut builder = SummaryBuilder::new(Month::of(0), Vec::new(), [].into());
    for (class, ms, requests) in [("interactive", 100, 1), ("background", 1000, 2), ("batch", 5000, 9)] {
        let answers = [json!({ "completion_tokens": 11, "decode_ms": ms })];
        let record = json!({
            "at_ms": 0, "model": "m", "class": class, "outcome": "finished", "first_token_ms": ms, "answers": answers,
        });
        (0..requests).for_each(|_| builder.add(&serde_json::from_value(record.clone()).unwrap()));
    }

    let report =
        pomona_report::finance::report(&builder.finish(0), &PriceList::default(), &ASSUMPTIONS).json();
    for table in ["total", "keys", "senders", "models", "machines"] {
        let figures = ["ttft_p50_ms", "ttft_p95_ms", "tok_s_p50"].map(|name| &report[table][0][name]);
        assert_eq!(json!(figures), json!([100, 100, 100.0]), "{table}");
    }
    assert_eq!(column(&report["classes"], "ttft_p50_ms"), json!([1000, 5000, 100]));
    assert_eq!(column(&report["classes"], "tok_s_p50"), json!([10.0, 2.0, 100.0]));
}

#[test]
fn released_columns_keep_their_positions_in_a_spreadsheet() {
    let csv = pomona_report::finance::report(&summary(), &PriceList::default(), &ASSUMPTIONS).csv().unwrap();
    for header in [
        "energy,rent,clouds,total,currency,total_elsewhere\r",
        "name,requests,failed,prompt_tokens,cached_tokens,completion_tokens,ttft_p50_ms,ttft_p95_ms,missed_minutes,\
         energy_kwh,metered_percent,energy_cost,cloud_cost,cost_elsewhere,joules,tok_s_p50,total_tok_s\r",
        "name,rented_hours,used_hours,used_percent,rent,rent_per_request,cost_elsewhere,rent_per_million_tokens,\
         billed_hours\r",
    ] {
        assert!(csv.contains(header), "{header}: {csv}");
    }
}
