//! Finds the model for the name `default`, which has to answer every key that has a chat model.

use pomona_common::policy::alias::DEFAULT_ALIAS;
use pomona_common::policy::class::split_alias;
use pomona_common::policy::key::KeyTerms;
use pomona_common::request::context_fit::{AGENT_FIRST_PROMPT_TOKENS, AGENT_WORKING_CONTEXT};
use pomona_common::{Class, Failure, ModelRecord, is_chat_model};

use crate::access::Caller;
use crate::access::key_models::KeyModels;
use crate::backend::Backend;
use crate::backend::naming::find_model;

impl KeyModels {
    pub fn of<B: Backend>(backend: &B, terms: &KeyTerms) -> Self {
        if terms.models.is_empty() {
            return Self::default();
        }
        Self::with_aliases(terms, &backend.aliases(), |name| backend.model(name.as_str()).is_some())
    }
}

/// Lets a caller use the models of the aliases that its key names.
pub(crate) fn with_aliased_models<B: Backend>(backend: &B, mut caller: Caller) -> Caller {
    caller.models = caller.terms().map(|terms| KeyModels::of(backend, terms));
    caller
}

/// The best of a key's models for a coding agent.
pub fn usual_model<B: Backend>(backend: &B, allowed: &KeyModels) -> Option<ModelRecord> {
    let loaded = backend.loaded(None);
    let usable = backend.models().into_iter().filter(|model| {
        allowed.allow(&model.name)
            && is_chat_model(model.name.as_str(), model.known_task())
            && !backend.is_declined(&model.name, None)
    });

    usable.max_by_key(|model| {
        let context = backend.usable_context(model, None).unwrap_or(model.context);
        (
            context > AGENT_FIRST_PROMPT_TOKENS,
            loaded.contains(&model.name),
            context >= AGENT_WORKING_CONTEXT,
            model.weight_bytes,
        )
    })
}

/// The alias's model if the key may use it, or else the [usual one](usual_model).
pub fn default_model<B: Backend>(backend: &B, allowed: &KeyModels) -> Option<ModelRecord> {
    let aliased = find_model(backend, DEFAULT_ALIAS).ok().map(|(model, _)| model);
    aliased.filter(|model| allowed.allow(&model.name)).or_else(|| usual_model(backend, allowed))
}

/// As [`find_model`], with a caller's own choice for the name `default`.
pub(crate) fn find_model_for<B: Backend>(
    backend: &B,
    caller: &Caller,
    name: &str,
) -> Result<(ModelRecord, Option<Class>), Failure> {
    let name: &str = &caller.model_name(name);
    let found = find_model(backend, name);
    let (plain, class) = split_alias(name).map_or((name, None), |(plain, class)| (plain, Some(class)));
    let needs_choice = match &found {
        Ok((model, _)) => model.name.as_str() != DEFAULT_ALIAS && caller.may_ask(&model.name).is_err(),
        Err(failure) => matches!(failure, Failure::UnknownModel { .. }),
    };
    if !needs_choice || !plain.eq_ignore_ascii_case(DEFAULT_ALIAS) {
        return found;
    }

    let chosen = usual_model(backend, &caller.models.clone().unwrap_or_default());
    chosen.map_or(found, |model| Ok((model, class)))
}

/// Gives an endpoint that is away a moment to reach its cluster, if it cannot answer for this name alone.
pub(crate) async fn redial_if_missing<B: Backend>(backend: &B, caller: &Caller, name: &str) {
    if backend.is_away() && find_model_for(backend, caller, name).is_err() {
        backend.redial().await;
    }
}
