//! Reads limits and prices, which may be numbers, quoted, or in variables.

use std::str::FromStr;

use pomona_common::Money;
use serde_json::Value;

use super::{Import, PRICES, shown};

/// An entry's prices.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Pricing {
    /// Input and output, per million tokens.
    Known(Money, Money),
    Absent,
    /// Present but incomplete or unreadable, so the model is not free.
    Unknown,
}

impl Import<'_> {
    pub(super) fn parsed<T: FromStr>(&self, value: &Value) -> Option<T> {
        self.expanded(value).ok()?.parse().ok()
    }

    /// A limit; invalid ones are reported.
    pub(super) fn limit(&mut self, at: &str, name: &str, configured: Option<&Value>) -> Option<u64> {
        let configured = configured.filter(|configured| !configured.is_null())?;
        let number = self.parsed::<u64>(configured).filter(|number| *number > 0);
        if number.is_none() {
            let shown = shown(configured);
            self.left
                .push(format!("{at}.litellm_params.{name}: {shown} is not a valid limit: set it manually"));
        }
        number
    }

    pub(super) fn pricing(&mut self, at: &str, entry: &Value) -> Pricing {
        let configured = PRICES.map(|name| {
            let places = [&entry["litellm_params"][name], &entry["model_info"][name]];
            (name, places.into_iter().find(|value| !value.is_null()))
        });
        if configured.iter().all(|(_, value)| value.is_none()) {
            return Pricing::Absent;
        }
        let prices = configured.map(|(name, value)| {
            let price = value.and_then(|value| per_million(self.parsed(value)?));
            if price.is_none() {
                let value = value.map_or_else(|| "missing".to_owned(), shown);
                self.left.push(format!(
                    "{at}: its {name} is {value}, which is not a valid price: set both prices manually"
                ));
            }
            price
        });
        match prices {
            [Some(input), Some(output)] => Pricing::Known(input, output),
            _ => Pricing::Unknown,
        }
    }
}

/// `None` also for a price that would be rounded to nothing.
fn per_million(per_token: f64) -> Option<Money> {
    let money: Money = format!("{:.6}", per_token * 1e6).parse().ok()?;
    (money > Money(0) || per_token == 0.0).then_some(money)
}
