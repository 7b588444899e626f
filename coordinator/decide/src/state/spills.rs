//! The checks that a request passes before it goes to a cloud.

use crate::records::clouds::{Approval, MAX_OPEN_SPILLS, Month, Reserved, Spill};
use crate::state::ClusterState;

impl ClusterState {
    /// Why a request must not go to a cloud now, as a message for the user. Part of `apply`, so its result for a given
    /// state must never change.
    pub fn refuses_spill(&self, spill: &Spill) -> Option<String> {
        let book = &self.clouds;
        let Reserved { cloud, key, at_s, .. } = &spill.reserved;
        let Some(approval) = book.approvals.get(cloud) else {
            return Some(format!("it is not approved: `pomona cloud approve {cloud}`"));
        };
        if approval.until_s <= *at_s {
            return Some(format!("its approval has ended: `pomona cloud approve {cloud}`"));
        }
        if approval.address != spill.address {
            let why = "it was approved at another address than it is configured at here: `pomona cloud list`";
            return Some(why.to_owned());
        }
        if !spill.pools.is_any() {
            return Some(format!(
                "the request or the API key is for machines of its own only ({})",
                spill.pools
            ));
        }
        if book.is_private(&spill.model) {
            return Some(format!("`{}` is private", spill.model));
        }
        // Whatever the sender says about the key.
        let record = key.map(|key| self.keys.keys.get(&key));
        match record {
            Some(None) => return Some("the API key is none any more".to_owned()),
            Some(Some(record)) if !record.terms.reach().is_any() => {
                return Some("the API key is private".to_owned());
            }
            Some(Some(_)) | None => {}
        }
        let open = book.open.values().filter(|open| !open.is_over(*at_s));
        if open.count() >= MAX_OPEN_SPILLS {
            return Some(format!(
                "{MAX_OPEN_SPILLS} answers of clouds are under way, the limit"
            ));
        }
        self.over_budget(approval, spill)
    }

    fn over_budget(&self, approval: &Approval, spill: &Spill) -> Option<String> {
        let book = &self.clouds;
        let reserved = &spill.reserved;
        let at = |month: Option<&Month>| month.copied().unwrap_or_default().at(reserved.at_s);
        let of_cloud = at(book.spent.get(&reserved.cloud));
        if of_cloud.money.plus(reserved.money) > approval.monthly_money {
            return Some(
                "this might cost more than is left of this month's money: `pomona cloud list`".to_owned(),
            );
        }
        if of_cloud.tokens.saturating_add(reserved.tokens) > approval.monthly_tokens {
            return Some(
                "this might take more than is left of this month's tokens: `pomona cloud list`".to_owned(),
            );
        }
        let key = reserved.key?;
        let budget = *book.budgets.get(&key)?;
        let of_key = at(book.of_keys.get(&key));
        let is_over = of_key.money.plus(reserved.money) > budget;
        is_over.then(|| "this might cost more than is left of the API key's money of this month".to_owned())
    }
}
