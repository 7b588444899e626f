//! Usage at the prices of a list. A cost is `None` when its usage was not measured, or has no price.

use std::collections::BTreeSet;

use pomona_common::{MachineRole, Money};
use pomona_ledger::{Machine, Summary, Totals};

use crate::document::{Bar, Chart, Table, grouped, number, text};
use crate::prices::{Item, PriceList};

pub(crate) fn hours(seconds: f64) -> f64 {
    seconds / 3600.0
}

pub(crate) fn kwh(joules: f64) -> f64 {
    hours(joules) / 1e3
}

/// Rent includes the energy of rented machines.
pub(crate) fn energy_cost(totals: &Totals, prices: &PriceList) -> Option<f64> {
    prices.energy_cost(totals.own_joules?)
}

pub(crate) fn cloud_cost(totals: &Totals) -> Option<f64> {
    totals.cloud_cost.map(|cost| cost.0 as f64 / Money::ONE.0 as f64)
}

pub(crate) fn rented(summary: &Summary) -> impl Iterator<Item = &Machine> {
    summary.machines.iter().filter(|machine| machine.role == Some(MachineRole::Rented))
}

/// The hours of this month's rent. A provider's minimum is booked whole in the month of joining, and covers the first
/// hours of later months too.
pub(crate) fn billed_hours(summary: &Summary, machine: &Machine, prices: &PriceList) -> f64 {
    let member = hours(machine.member_s as f64);
    let Some(joined_s) = machine.joined_s else {
        return member;
    };

    let minimum = prices.get(Item::MinimumHours, &machine.totals.name).unwrap_or(0.0);
    let rented_s = rental_start_s(summary, machine, minimum).unwrap_or(joined_s);
    let month_s = summary.month.seconds().start;
    if rented_s == joined_s && joined_s >= month_s {
        return member.max(minimum);
    }

    let prepaid = (minimum - hours((joined_s.max(month_s) - rented_s) as f64)).max(0.0);
    (member - prepaid).max(0.0)
}

/// A reinstalled Mac joins again under its name. Within the minimum of hours, that is the same rental.
fn rental_start_s(summary: &Summary, machine: &Machine, minimum: f64) -> Option<u64> {
    let namesakes = rented(summary).filter(|other| other.totals.name == machine.totals.name);
    let earlier = namesakes.filter(|other| other.joined_s <= machine.joined_s);
    let joins: BTreeSet<_> = earlier.filter_map(|other| other.joined_s).collect();

    let start_after =
        |start_s, joined_s| if hours((joined_s - start_s) as f64) < minimum { start_s } else { joined_s };
    joins.into_iter().reduce(start_after)
}

/// Says which hours the rent counts; `None` without a rented machine.
pub(crate) fn rent_note(summary: &Summary, prices: &PriceList) -> Option<String> {
    rented(summary).next()?;
    let lacks_minimum = |machine: &Machine| prices.get(Item::MinimumHours, &machine.totals.name).is_none();

    let minimum = if rented(summary).any(lacks_minimum) {
        "A provider may bill more: list its minimum as minimum_hours."
    } else {
        "The minimum_hours count at least, in the month of joining."
    };
    Some(format!("Rent counts the hours from a Mac's joining until it left or its lease ended. {minimum}"))
}

pub(crate) fn rent(summary: &Summary, machine: &Machine, prices: &PriceList) -> Option<f64> {
    Some(billed_hours(summary, machine, prices) * prices.get(Item::Rent, &machine.totals.name)?)
}

pub(crate) fn cost_elsewhere(totals: &Totals, prices: &PriceList) -> Option<f64> {
    let costs = totals.tokens_by_model.iter().map(|(model, tokens)| {
        let price = |item| prices.get(item, model.as_str());
        let input = price(Item::Input)?;
        let millionths = (tokens.prompt - tokens.cached) as f64 * input
            + tokens.cached as f64 * price(Item::CachedInput).unwrap_or(input)
            + tokens.completion as f64 * price(Item::Output)?;
        Some(millionths / 1e6)
    });
    costs.sum()
}

/// What a month cost. Its parts are rounded to cents, so that they add up as shown.
pub(crate) struct Bill<'a> {
    parts: [(&'static str, Option<f64>); 3],
    /// The same tokens at the list's prices; `None` without tokens, or without a price for some.
    elsewhere: Option<f64>,
    currency: &'a str,
}

impl<'a> Bill<'a> {
    pub(crate) fn of(summary: &Summary, prices: &'a PriceList) -> Self {
        let mut own = summary.machines.iter().filter(|machine| machine.role != Some(MachineRole::Rented));
        let uses_energy = own.any(|machine| machine.totals.tokens.total() > 0);
        let energy = energy_cost(&summary.total, prices).or((!uses_energy).then_some(0.0));
        let parts = [
            ("energy", energy),
            ("rent", rented(summary).map(|machine| rent(summary, machine, prices)).sum()),
            ("clouds", cloud_cost(&summary.total)),
        ];
        Self {
            parts: parts.map(|(name, cost)| (name, number(cost, 2).as_str().parse().ok())),
            elsewhere: cost_elsewhere(&summary.total, prices).filter(|_| summary.total.tokens.total() > 0),
            currency: &prices.currency,
        }
    }

    pub(crate) fn table(&self) -> Table {
        let total: Option<f64> = self.parts.iter().map(|(_, cost)| *cost).sum();
        let mut row = self.parts.map(|(name, cost)| (name, number(cost, 2))).to_vec();
        row.extend([
            ("total", number(total, 2)),
            ("total_elsewhere", number(self.elsewhere, 2)),
            ("currency", text(self.currency)),
        ]);
        Table::new("cost", [row])
    }

    /// Compares the known parts with the cost elsewhere; `None` if neither is known to cost anything.
    pub(crate) fn sentence(&self) -> Option<String> {
        if self.known_sum() == 0.0 && self.elsewhere.is_none() {
            return None;
        }

        let elsewhere =
            self.elsewhere.map(|cost| format!(", and would have cost {} elsewhere", self.amount(cost)));
        Some(format!(
            "The work cost {} here{}{}.",
            self.amount(self.known_sum()),
            self.omissions(),
            elsewhere.unwrap_or_default()
        ))
    }

    pub(crate) fn chart(&self) -> Option<Chart> {
        let bar = |label: String, cost: f64| Bar {
            label,
            value: (cost * 100.0).round() / 100.0,
            is_alarming: false,
        };
        let bars = vec![
            bar(format!("here{}", self.omissions()), self.known_sum()),
            bar("elsewhere".into(), self.elsewhere?),
        ];
        let title =
            if self.currency.is_empty() { "Cost".into() } else { format!("Cost in {}", self.currency) };
        Some(Chart { title, bars })
    }

    fn known_sum(&self) -> f64 {
        self.parts.iter().filter_map(|(_, cost)| *cost).sum()
    }

    /// Names the parts that are not known.
    fn omissions(&self) -> String {
        let unknown: Vec<_> =
            self.parts.iter().filter(|(_, cost)| cost.is_none()).map(|(name, _)| *name).collect();
        if unknown.is_empty() { String::new() } else { format!(" without {}", unknown.join(" and ")) }
    }

    fn amount(&self, cost: f64) -> String {
        let digits = if cost < 0.005 { "less than 0.01".to_owned() } else { grouped(format!("{cost:.2}")) };
        format!("{digits} {}", self.currency).trim_end().to_owned()
    }
}
