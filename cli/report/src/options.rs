//! Rent another mini, buy one, or wait: the monthly cost of the work that overflows to clouds and laptops today.

use pomona_common::MachineRole;
use pomona_ledger::{Summary, Totals};

use crate::costs::{cloud_cost, hours, kwh};
use crate::document::{Table, number, text};
use crate::prices::{Item, PriceList};

const MONTH_HOURS: f64 = 730.0;
/// Less than a day says nothing about a month.
const MIN_OBSERVED_HOURS: f64 = 24.0;

#[derive(Debug, Clone, Copy)]
pub struct Assumptions {
    /// Months over which a bought machine is written off.
    pub life_months: u32,
    /// Share of a month in which a new machine can be kept at work.
    pub busy_percent: u32,
}

/// Sums for a whole month, and rates. Unknown ones are NaN, which empties every cell that depends on them.
struct Basis {
    cloud_tokens: f64,
    cloud_cost: f64,
    laptop_tokens: f64,
    mini_tokens_per_hour: f64,
    mini_joules_per_token: f64,
}

impl Basis {
    fn of(summary: &Summary) -> Self {
        let observed = hours(summary.observed_s as f64);
        let scale = if observed < MIN_OBSERVED_HOURS { f64::NAN } else { MONTH_HOURS / observed };
        let sum = |roles: &[MachineRole], value: fn(&Totals) -> Option<f64>| -> f64 {
            let machines = summary
                .machines
                .iter()
                .filter(|machine| machine.role.is_some_and(|role| roles.contains(&role)));
            machines.filter_map(|machine| value(&machine.totals)).sum()
        };
        let minis = [MachineRole::Rack, MachineRole::Rented];
        Self {
            cloud_tokens: scale * summary.clouds.iter().map(|cloud| cloud.tokens.total() as f64).sum::<f64>(),
            cloud_cost: scale * cloud_cost(&summary.total).unwrap_or(f64::NAN),
            laptop_tokens: scale
                * sum(&[MachineRole::Laptop], |totals| Some(totals.batch_tokens.total() as f64)),
            mini_tokens_per_hour: sum(&minis, |totals| {
                totals.engine_ms.map(|_| totals.tokens.total() as f64)
            }) / hours(sum(&minis, |totals| totals.engine_ms) / 1e3),
            mini_joules_per_token: sum(&minis, |totals| totals.joules)
                / sum(&minis, |totals| Some(totals.metered_tokens.total() as f64)),
        }
    }
}

pub(crate) fn tables(summary: &Summary, prices: &PriceList, assumed: &Assumptions) -> [Table; 2] {
    let basis = Basis::of(summary);
    let price = |item| prices.get(item, "").unwrap_or(f64::NAN);
    let capacity = basis.mini_tokens_per_hour * MONTH_HOURS * f64::from(assumed.busy_percent) / 100.0;
    let overflow = basis.cloud_tokens + basis.laptop_tokens;
    let (taken, energy) = if overflow == 0.0 {
        (1.0, 0.0)
    } else {
        let taken = (capacity / overflow).clamp(0.0, 1.0);
        (taken, kwh(taken * overflow * basis.mini_joules_per_token) * price(Item::Energy))
    };
    let (rent, purchase) = (price(Item::Rent) * MONTH_HOURS, price(Item::Purchase));
    let option = |name, machine: f64, energy: f64, taken: f64| {
        let clouds = (1.0 - taken) * basis.cloud_cost;
        vec![
            ("option", text(name)),
            ("machine_cost", number(machine, 2)),
            ("energy_cost", number(energy, 2)),
            ("cloud_cost", number(clouds, 2)),
            ("monthly_cost", number(machine + energy + clouds, 2)),
            ("batch_tokens_on_laptops", number((1.0 - taken) * basis.laptop_tokens, 0)),
        ]
    };
    let write_off = purchase / f64::from(assumed.life_months);
    let options = [
        option("wait", 0.0, 0.0, 0.0),
        option("rent a mini", rent, 0.0, taken),
        option("buy a mini", write_off, energy, taken),
    ];
    let assumptions = [
        ("Hours observed; a day or more is scaled to a month of 730", hours(summary.observed_s as f64), 1),
        ("Tokens a month at clouds", basis.cloud_tokens, 0),
        ("Batch tokens a month on laptops", basis.laptop_tokens, 0),
        ("Tokens per busy hour of a new mini, as of today's minis", basis.mini_tokens_per_hour, 0),
        ("Joules per token of a new mini, likewise; rent includes them", basis.mini_joules_per_token, 3),
        ("Percent of the month in which it can be kept busy", assumed.busy_percent.into(), 0),
        ("Percent of those tokens that it takes over", 100.0 * taken, 0),
        ("Months over which a purchase is written off", assumed.life_months.into(), 0),
        ("Months of rent that equal the purchase", purchase / rent, 1),
    ];
    [Table::new("rent_buy_or_wait", options), assumption_table(&assumptions)]
}

/// Takes each assumption's text, value and decimals.
fn assumption_table(assumptions: &[(&str, f64, usize)]) -> Table {
    let row = |&(what, value, decimals)| vec![("assumption", text(what)), ("value", number(value, decimals))];
    Table::new("assumptions", assumptions.iter().map(row))
}

/// Says why costs of the options are empty.
pub(crate) fn missing_inputs(summary: &Summary, prices: &PriceList) -> Option<String> {
    let basis = Basis::of(summary);
    let overflows = basis.cloud_tokens + basis.laptop_tokens > 0.0;
    let lacks = |item| prices.get(item, "").is_none();
    let inputs = [
        (hours(summary.observed_s as f64) < MIN_OBSERVED_HOURS, "a day of records"),
        (lacks(Item::Rent), "a rent without a machine's name"),
        (lacks(Item::Purchase), "a purchase price"),
        (summary.total.cloud_cost.is_none(), "configured prices of every cloud that answered"),
        (overflows && lacks(Item::Energy), "a price of energy"),
        (overflows && basis.mini_tokens_per_hour.is_nan(), "answers of a rack or rented machine"),
        (overflows && basis.mini_joules_per_token.is_nan(), "power readings of a rack or rented machine"),
    ];
    let missing = inputs.into_iter().filter_map(|(is_missing, input)| is_missing.then_some(input));
    let missing = missing.collect::<Vec<_>>().join("; ");
    (!missing.is_empty())
        .then(|| format!("To compare renting, buying and waiting, this report lacks: {missing}."))
}

/// Says what the options cannot show: refused work costs nothing in them, so waiting would look free.
pub(crate) fn missing_evidence(summary: &Summary) -> Option<String> {
    let mut laptops = summary.machines.iter().filter(|machine| machine.role == Some(MachineRole::Laptop));
    let overflows = summary.clouds.iter().any(|cloud| cloud.tokens.total() > 0)
        || laptops.any(|laptop| laptop.totals.batch_tokens.total() > 0);
    let verdict = (!overflows).then(|| {
        "No cloud answered and no laptop did batch work, so the table rent_buy_or_wait cannot judge whether another \
         mini is needed."
            .to_owned()
    });

    let missing = summary.models.iter().filter(|model| model.missed_minutes > 0);
    let models: Vec<_> = missing.map(|model| model.name.as_str()).collect();
    let Totals { missed_minutes, failed, .. } = summary.total;
    let refusals = (missed_minutes > 0).then(|| {
        format!(
            "The cost of waiting leaves out the requests for {} that were refused, late or failed (missed minutes: \
             {missed_minutes}, failed requests: {failed}).",
            models.join(", ")
        )
    });

    verdict.into_iter().chain(refusals).reduce(|verdict, refusals| format!("{verdict} {refusals}"))
}
