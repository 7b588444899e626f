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
            return Some(format!("its approval has expired: `pomona cloud approve {cloud}`"));
        }
        if approval.address != spill.address {
            let why = "its configured address differs from the approved one: see `pomona cloud list`";
            return Some(why.to_owned());
        }
        if !spill.pools.is_any() {
            return Some(format!(
                "the request or its API key is limited to the team's own machines ({})",
                spill.pools
            ));
        }
        if book.is_private(&spill.model) {
            return Some(format!("`{}` is private", spill.model));
        }
        // Whatever the sender says about the key.
        let record = key.map(|key| self.keys.keys.get(&key));
        match record {
            Some(None) => return Some("the API key no longer exists".to_owned()),
            Some(Some(record)) if !record.terms.reach().is_any() => {
                return Some("the API key is private".to_owned());
            }
            Some(Some(_)) | None => {}
        }
        let open = book.open.values().filter(|open| !open.is_over(*at_s));
        if open.count() >= MAX_OPEN_SPILLS {
            return Some(format!("the limit of {MAX_OPEN_SPILLS} concurrent cloud requests is reached"));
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
                "the request could exceed this month's spending limit: see `pomona cloud list`".to_owned(),
            );
        }
        if of_cloud.tokens.saturating_add(reserved.tokens) > approval.monthly_tokens {
            return Some(
                "the request could exceed this month's token limit: see `pomona cloud list`".to_owned(),
            );
        }
        let key = reserved.key?;
        let budget = *book.budgets.get(&key)?;
        let of_key = at(book.of_keys.get(&key));
        let is_over = of_key.money.plus(reserved.money) > budget;
        is_over.then(|| "the request could exceed the API key's monthly cloud budget".to_owned())
    }
}
