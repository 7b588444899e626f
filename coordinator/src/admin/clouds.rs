//! Clouds: their configuration, approvals and budgets.

use pomona_admin::clouds::{
    self as api, ApprovalRequest, Budget, BudgetRequest, Cloud, CloudApproval, CloudModel, Clouds, MonthlyUse,
};
use pomona_admin::{Changed, nearest};
use pomona_clocks::wall_s;
use pomona_common::{CloudName, Money, Prices};
use pomona_decide::{Approval, ClusterState, Command};

use super::{Admin, AdminCaller, AdminError, Routes, bad_request, conflict, current, keys, write};

/// Longest life of an approval, so that it is reviewed once a year.
const MAX_APPROVAL_S: u64 = 366 * 86_400;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::LIST, list)
        .add(&api::APPROVE, approve)
        .add(&api::REVOKE, revoke)
        .add(&api::SET_BUDGET, set_budget)
}

async fn list(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Clouds, AdminError> {
    let state = current(&admin).await?;
    let known = admin.backend.clouds.known();
    let mut names: Vec<&CloudName> = known.keys().chain(state.clouds.approvals.keys()).collect();
    names.sort();
    names.dedup();
    let now_s = wall_s();
    let clouds = names.into_iter().map(|name| shown(&admin, &state, name, now_s));
    let budgets = state.clouds.budgets.iter().map(|(key, monthly)| {
        let month = state.clouds.of_keys.get(key).copied().unwrap_or_default();
        Budget {
            key: state.keys.keys.get(key).map(|record| record.name.clone()),
            monthly: monthly.to_string(),
            spent: month.at(now_s).money.to_string(),
        }
    });
    Ok(Clouds {
        clouds: clouds.collect(),
        budgets: budgets.collect(),
        private_models: state.clouds.private.clone(),
    })
}

fn shown(admin: &Admin, state: &ClusterState, name: &CloudName, now_s: u64) -> Cloud {
    let here = admin.backend.clouds.known().get(name);
    let client = here.map(|cloud| cloud.client.as_ref());
    let models = here.map(|cloud| {
        let models = cloud.models.iter().map(|(model, upstream)| CloudModel {
            model: model.clone(),
            upstream_name: upstream.name.clone(),
            input: upstream.prices.map(|prices| prices.input.to_string()),
            output: upstream.prices.map(|prices| prices.output.to_string()),
        });
        models.collect()
    });
    let month = state.clouds.spent.get(name).copied().unwrap_or_default();
    let month = month.at(now_s);
    let approval = state.clouds.approvals.get(name).map(|approval| CloudApproval {
        address: approval.address.clone(),
        by: approval.by.clone(),
        at_s: approval.at_s,
        until_s: approval.until_s,
        is_valid: approval.until_s > now_s && here.is_none_or(|cloud| cloud.address == approval.address),
        monthly_money: approval.monthly_money.to_string(),
        monthly_tokens: approval.monthly_tokens,
    });
    Cloud {
        name: name.clone(),
        address: here.map(|cloud| cloud.address.clone()),
        problem: match client {
            None => Some("not configured on this coordinator".to_owned()),
            Some(Err(why)) => Some(why.clone()),
            Some(Ok(_)) => None,
        },
        retry_in_s: client.and_then(|client| Some(client.ok()?.left_alone()?.as_secs())),
        in_flight: client.and_then(|client| Some(client.ok()?.under_way())),
        models,
        approval,
        month: MonthlyUse { money: month.money.to_string(), tokens: month.tokens, requests: month.requests },
    }
}

async fn approve(
    admin: AdminCaller,
    [name]: [String; 1],
    request: ApprovalRequest,
) -> Result<Changed, AdminError> {
    let cloud: CloudName = name.parse().map_err(bad_request)?;
    let money = request.money.as_deref().map(str::parse::<Money>);
    let money = money.transpose().map_err(bad_request)?;
    if !(1..=MAX_APPROVAL_S).contains(&request.lasts_s) {
        return Err(bad_request("an approval lasts for a year at most"));
    }
    let Some(here) = admin.backend.clouds.known().get(&cloud) else {
        let advice = match nearest(&name, admin.backend.clouds.known().keys().map(CloudName::as_str)) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("add [cloud.{cloud}] to its configuration, and restart it"),
        };
        return Err(bad_request(format!("`{cloud}` is not configured on this coordinator: {advice}")));
    };
    let mut prices = here.models.values().filter_map(|model| model.prices);
    if money.is_none() && prices.any(|prices| prices != Prices::default()) {
        return Err(bad_request(format!("`{cloud}` has prices: give it a ceiling with --money")));
    }
    let now_s = wall_s();
    // A ceiling below what the month has cost would block the cloud, even for models without prices.
    let spent = current(&admin).await?.clouds.spent.get(&cloud).copied();
    let spent = spent.unwrap_or_default().at(now_s).money;
    let approval = Approval {
        address: here.address.clone(),
        by: admin.by.clone(),
        at_s: now_s,
        until_s: now_s.saturating_add(request.lasts_s),
        monthly_money: money.unwrap_or(spent),
        monthly_tokens: request.tokens,
    };
    write(&admin, Command::ApproveCloud { cloud, approval }).await
}

async fn revoke(admin: AdminCaller, [name]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    let cloud: CloudName = name.parse().map_err(bad_request)?;
    let state = current(&admin).await?;
    if let Some(near) = nearest(&name, state.clouds.approvals.keys().map(CloudName::as_str))
        && !state.clouds.approvals.contains_key(&cloud)
    {
        return Err(conflict(format!("`{cloud}` is not approved: did you mean `{near}`?")));
    }
    write(&admin, Command::RevokeCloud(cloud)).await
}

async fn set_budget(
    admin: AdminCaller,
    [key]: [String; 1],
    budget: BudgetRequest,
) -> Result<Changed, AdminError> {
    let monthly = budget.monthly.as_deref().map(str::parse::<Money>).transpose().map_err(bad_request)?;
    let (_, key) = keys::find(&admin, &key).await?;
    write(&admin, Command::SetBudget { key, monthly }).await
}
