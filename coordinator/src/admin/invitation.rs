//! Gathers what an invitation says: the team's endpoints, their root certificate, and a model for agents.

use std::time::Duration;

use pomona_admin::invitation::{self as api, Invitation};
use pomona_admin::tools::{Target, Tool};
use pomona_api::{Backend, KeyModels, usual_model};
use pomona_common::policy::alias::DEFAULT_ALIAS;
use pomona_common::policy::key::KeyTerms;
use pomona_common::{AliasPattern, ModelRecord};
use pomona_decide::ClusterState;

use super::versioned::commit;
use super::{AdminCaller, AdminError, Routes, keys, unavailable};
use crate::coordinators::endpoint_offer::{EndpointOffer, Trust, for_invitation};

const NO_MODEL: &str =
    "It sets up no coding agent, because this key has no chat model. Once it has one, rotate the key.";
/// A frozen coordinator is listed as it was last known, until its session ends.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::INVITATION, invitation)
}

async fn invitation(admin: AdminCaller, [key]: [String; 1], (): ()) -> Result<Invitation, AdminError> {
    let (state, id) = keys::find(&admin, &key).await?;
    let (offers, left_out) = offers(&admin).await?;
    let listed = for_invitation(&offers);
    let origins: Vec<&str> = listed.iter().map(|offer| offer.origin.as_str()).collect();
    let root = match listed[0].trust {
        Trust::ClusterRoot => Some(admin.authority.https_root(&admin.authority_folder).map_err(unavailable)?),
        Trust::PlainHttp | Trust::OwnCertificate => None,
    };

    let mut notes = listed[0].notes.clone();
    notes.extend(left_out.iter().map(|name| format!("The endpoint of {name} is down, and left out. Once it is back, rotate the key for a new invitation.")));
    let address_warning = origins.iter().find_map(|origin| Tool::OpenCode.address_warning(origin));
    notes.extend(address_warning.filter(|_| root.is_some()).map(str::to_owned));
    let target = target(&admin, &state, &state.keys.keys[&id].terms, origins[0], &mut notes).await;

    Ok(Invitation { block: api::block(&origins, root.as_deref(), target.as_ref()), notes })
}

/// This coordinator's endpoint and those of the connected ones, and the names of the coordinators whose endpoint is down.
async fn offers(admin: &AdminCaller) -> Result<(Vec<EndpointOffer>, Vec<String>), AdminError> {
    let _ = tokio::time::timeout(REFRESH_TIMEOUT, admin.peers.refresh_offers()).await;
    let mut others = admin.peers.offers(&admin.backend.replica);
    others.retain(|number, _| admin.peers.session(*number).is_some());
    let down = super::status::team_endpoint(admin).down.into_keys().collect();

    let own = admin.team_listener.offer().await.map_err(unavailable)?;
    Ok(([own].into_iter().chain(others.into_values()).collect(), down))
}

/// The agents' model. Adds what the operator should know about it to `notes`.
async fn target(
    admin: &AdminCaller,
    state: &ClusterState,
    terms: &KeyTerms,
    origin: &str,
    notes: &mut Vec<String>,
) -> Option<Target> {
    let backend = &*admin.backend;
    let allowed = KeyModels::of(backend, terms);
    let Some(usual) = usual_model(backend, &allowed) else {
        notes.push(NO_MODEL.to_owned());
        return None;
    };

    let has_alias = ensure_default_alias(admin, state).await;
    let model = if has_alias { pomona_api::default_model(backend, &allowed).unwrap_or(usual) } else { usual };
    if has_alias {
        notes.push(format!(
            "Its agents ask for `{DEFAULT_ALIAS}`, which is {} now: `pomona model alias {DEFAULT_ALIAS} MODEL` moves the team.",
            model.name
        ));
    }

    let context = backend.usable_context(&model, None).unwrap_or(model.context);
    notes.extend(Tool::Claude.context_warning(model.name.as_str(), context));
    Some(Target {
        origin: origin.to_owned(),
        model: if has_alias { DEFAULT_ALIAS.to_owned() } else { model.name.to_string() },
        context,
        has_vision: pomona_api::sees(backend, &model),
    })
}

/// Sets the alias at the first invitation. Returns whether it is set.
async fn ensure_default_alias(admin: &AdminCaller, state: &ClusterState) -> bool {
    let mut aliases = state.aliases.in_force();
    let is_set = aliases.named(DEFAULT_ALIAS).is_some();
    if admin.backend.model(DEFAULT_ALIAS).is_some() {
        return false;
    }
    if is_set {
        return true;
    }

    // A key for one small model must not decide for the team.
    let Some(ModelRecord { name, .. }) = usual_model(&*admin.backend, &KeyModels::default()) else {
        return false;
    };
    aliases.models.extend(DEFAULT_ALIAS.parse::<AliasPattern>().map(|alias| (alias, name)));
    aliases.problems().is_empty() && commit(admin, state, aliases, String::new()).await.is_ok()
}
