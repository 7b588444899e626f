//! Clouds.

use anyhow::{Context, bail};
use pomona_admin::clouds::{self as api, ApprovalRequest, Budget, BudgetRequest, Cloud, Clouds};
use pomona_cluster_config::Config;

use crate::arguments::CloudCommand;
use crate::client::{admin, agreed};
use crate::models::plan;
use crate::policy::audit;
use crate::terminal::format::{counted, until};
use crate::terminal::tables;

pub(crate) fn run(config: &Config, command: &CloudCommand, json: bool) -> anyhow::Result<()> {
    match command {
        CloudCommand::List => agreed::print(&admin::reply(config, &api::LIST, [], &())?, json, show),
        CloudCommand::Approve { name, days, money, tokens } => {
            if !(days.is_finite() && *days > 0.0 && *days <= 366.0) {
                bail!("--days must be more than 0 and at most 366, not {days}");
            }
            let request = ApprovalRequest {
                lasts_s: (days * 86_400.0) as u64,
                money: money.clone(),
                tokens: tokens_of(tokens)?,
            };
            admin::call(config, &api::APPROVE, [name], &request)?;
            tables::say(&format!(
                "{name} is approved. It gets requests that no machine can take, if a list of `pomona fallback show` \
                 names it. `pomona cloud spills` lists them."
            ));
            // The approval stands even if this fails.
            let clouds = admin::get(config, &api::LIST).map_or_default(|listed| listed.clouds);
            clouds.iter().filter(|cloud| cloud.name.as_str() == name).for_each(say_unpriced);
        }
        CloudCommand::Revoke { name } => {
            admin::call(config, &api::REVOKE, [name], &())?;
            tables::say(&format!("{name} gets no new requests. Running ones finish."));
        }
        CloudCommand::Spills { last, noted } => audit::spills(config, *last, noted.as_deref(), json)?,
        CloudCommand::Budget { key, money } => {
            let monthly = (money != "none").then(|| money.clone());
            admin::call(config, &api::SET_BUDGET, [key], &BudgetRequest { monthly })?;
            tables::say("The budget is changed, for this month too: see `pomona cloud list`.");
        }
        CloudCommand::Private { model, no } => plan::set_private(config, model, !no)?,
    }
    Ok(())
}

/// Parses a number such as 12k or 5M.
fn tokens_of(text: &str) -> anyhow::Result<u64> {
    let (digits, times) = match text.char_indices().last() {
        Some((at, 'k')) => (&text[..at], 1_000),
        Some((at, 'M')) => (&text[..at], 1_000_000),
        _ => (text, 1),
    };
    let count: u64 = digits
        .parse()
        .with_context(|| format!("`{text}` is not a number of tokens, such as 5000000 or 5M"))?;
    count
        .checked_mul(times)
        .with_context(|| format!("`{text}` is too large: give a smaller number of tokens"))
}

fn show(listed: &Clouds) {
    if listed.clouds.is_empty() {
        tables::say(
            "No cloud is configured: add [cloud.NAME] to the configuration of coordinators (docs/guides/clouds.md).",
        );
    } else {
        let rows = listed.clouds.iter().map(row).collect();
        tables::table(&["CLOUD", "ADDRESS", "APPROVED", "THIS MONTH", "STATE"], rows);
        listed.clouds.iter().for_each(say_unpriced);
    }
    for Budget { key, monthly, spent } in &listed.budgets {
        let key = key.as_deref().unwrap_or("(revoked)");
        tables::say(&format!("Key {key}: {spent} of {monthly} spent this month"));
    }
    let private: Vec<_> = listed.private_models.iter().map(ToString::to_string).collect();
    if !private.is_empty() {
        tables::say(&format!("Private: {}", private.join(", ")));
    }
}

fn say_unpriced(cloud: &Cloud) {
    let unpriced = cloud.models.iter().flatten().filter(|model| model.input.is_none());
    let unpriced: Vec<_> = unpriced.map(|model| model.model.as_str()).collect();
    if !unpriced.is_empty() {
        tables::say(&format!(
            "{} has no prices for {}: their cost is not counted, and only the ceiling of tokens limits them.",
            cloud.name,
            unpriced.join(", ")
        ));
    }
}

fn row(cloud: &Cloud) -> Vec<String> {
    let (approval, month) = (cloud.approval.as_ref(), &cloud.month);
    let address = cloud.address.as_ref().or(approval.map(|approval| &approval.address));
    let approved = match approval {
        Some(approval) if approval.is_valid => {
            format!("by {}, ends {}", approval.by, until(approval.until_s))
        }
        Some(approval) if address != Some(&approval.address) => format!("only for {}", approval.address),
        Some(_) => "expired".to_owned(),
        None => "no".to_owned(),
    };
    let used = match approval {
        None => format!("{}, {} tokens", month.money, month.tokens),
        Some(approval) => format!(
            "{} of {}, {} of {} tokens",
            month.money, approval.monthly_money, month.tokens, approval.monthly_tokens
        ),
    };
    let state = match (&cloud.problem, cloud.retry_in_s) {
        (Some(problem), _) => problem.clone(),
        (None, Some(0)) => "failing; the next request retries".to_owned(),
        (None, Some(seconds)) => format!("failing; retry in {seconds} s"),
        (None, None) => format!("{} running", counted(cloud.in_flight.unwrap_or(0), "request")),
    };
    vec![cloud.name.to_string(), address.cloned().unwrap_or_default(), approved, used, state]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_counts_take_k_and_m_suffixes() {
        for (input, tokens) in [("5", 5), ("12k", 12_000), ("3M", 3_000_000)] {
            assert_eq!(tokens_of(input).ok(), Some(tokens));
        }
        for bad in ["", "M", "-1", "1.5M", "5G", "99999999999999M"] {
            assert!(tokens_of(bad).is_err(), "{bad}");
        }
    }
}
