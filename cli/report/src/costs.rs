//! Usage at the prices of a list. A cost is `None` when its usage was not measured, or has no price.

use pomona_common::{MachineRole, Money};
use pomona_ledger::{Machine, Summary, Totals};

use crate::document::{Table, grouped, number, text};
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

pub(crate) fn rent(machine: &Machine, prices: &PriceList) -> Option<f64> {
    Some(hours(machine.member_s as f64) * prices.get(Item::Rent, &machine.totals.name)?)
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
    currency: &'a str,
}

impl<'a> Bill<'a> {
    pub(crate) fn of(summary: &Summary, prices: &'a PriceList) -> Self {
        let mut own = summary.machines.iter().filter(|machine| machine.role != Some(MachineRole::Rented));
        let uses_energy = own.any(|machine| machine.totals.tokens.total() > 0);
        let energy = energy_cost(&summary.total, prices).or((!uses_energy).then_some(0.0));
        let parts = [
            ("energy", energy),
            ("rent", rented(summary).map(|machine| rent(machine, prices)).sum()),
            ("clouds", cloud_cost(&summary.total)),
        ];
        Self {
            parts: parts.map(|(name, cost)| (name, number(cost, 2).as_str().parse().ok())),
            currency: &prices.currency,
        }
    }

    pub(crate) fn table(&self) -> Table {
        let total: Option<f64> = self.parts.iter().map(|(_, cost)| *cost).sum();
        let mut row = self.parts.map(|(name, cost)| (name, number(cost, 2))).to_vec();
        row.extend([("total", number(total, 2)), ("currency", text(self.currency))]);
        Table::new("cost", [row])
    }

    /// The sum of the known parts with the names of the others; `None` if no part is known to cost anything.
    pub(crate) fn in_words(&self) -> Option<String> {
        let sum: f64 = self.parts.iter().filter_map(|(_, cost)| *cost).sum();
        let amount = format!("{} {}", grouped(format!("{sum:.2}")), self.currency);
        let unknown = self.parts.iter().filter(|(_, cost)| cost.is_none());
        let unknown = Vec::from_iter(unknown.map(|(name, _)| *name)).join(" and ");
        let without = if unknown.is_empty() { "" } else { " without " };
        (sum > 0.0).then(|| format!("{}{without}{unknown}", amount.trim_end()))
    }
}
