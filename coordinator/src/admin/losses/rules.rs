//! Decides what is lost when a name gets another model, or none. Settings belong to a model's name, so its successor
//! lacks them.

use std::collections::{BTreeMap, BTreeSet};

use pomona_admin::batches::ListedJob;
use pomona_admin::losses::{Loss, LossKind, of_successor};
use pomona_admin::models::Copies;
use pomona_admin::{shell_word, some_of};
use pomona_api::KeyModels;
use pomona_common::policy::alias::DEFAULT_ALIAS;
use pomona_common::policy::key::KeyTerms;
use pomona_common::{AliasPattern, Aliases, MachineRole, ModelName, SamplingOverrides};
use pomona_decide::ClusterState;

use crate::nodes::private_names::former_model;

pub(super) struct Cluster<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) jobs: &'a [ListedJob],
    pub(super) usable_contexts: BTreeMap<&'a ModelName, u32>,
}

pub(super) struct Removal<'a> {
    pub(super) model: &'a ModelName,
    /// The nodes that delete it; `None` for all connected ones.
    pub(super) cleared: Option<BTreeSet<String>>,
    pub(super) has_own_copy: bool,
    /// Whether every coordinator reads the command that keeps them.
    pub(super) keeps_pools: bool,
}

impl Cluster<'_> {
    /// `model` is the alias's new one, or `None` for its removal.
    pub(super) fn of_alias(&self, alias: &AliasPattern, model: Option<&ModelName>) -> Vec<Loss> {
        let (before, name) = (self.state.aliases.in_force(), alias.as_str());
        let mut after = before.clone();
        match model {
            Some(model) => after.models.insert(alias.clone(), model.clone()),
            None => after.models.remove(alias),
        };
        // The change itself names an unknown model.
        let is_valid = model.is_none_or(|model| self.state.catalogue.contains_key(model));
        if !is_valid || after == before {
            return Vec::new();
        }
        let Some(from) = former_model(self.state, &before, name) else {
            return Vec::from_iter(privacy_lost_with(self.state, &after));
        };
        match after.find(name).filter(|to| self.state.catalogue.contains_key(to)) {
            Some(to) => self.of_move(name, (&from, to), &after),
            None => {
                let mut losses = vec![Loss::new(LossKind::Aliases, without_model(name))];
                losses.extend(privacy_loss(self.state, name, &from, None));
                let is_limited = |terms: &KeyTerms| terms.models.iter().any(|own| own.as_str() == name);
                losses.extend(self.keys(is_limited, &format!("are limited to {name}, and lose it")));
                losses.extend(self.jobs_of(&from, Some(&after)));
                losses.retain(|_| self.state.catalogue.contains_key(&from));
                losses
            }
        }
    }

    /// A model's own name comes before every alias.
    pub(super) fn of_new_model(&self, model: &ModelName) -> Vec<Loss> {
        let (aliases, name) = (self.state.aliases.in_force(), model.as_str());
        let mut losses = Vec::from_iter(self.kept_pools(model));
        let Some(from) = former_model(self.state, &aliases, name) else {
            return losses;
        };
        if !self.state.catalogue.contains_key(&from) {
            losses.extend(privacy_loss(self.state, name, &from, Some(model)));
            return losses;
        }
        let text = format!(
            "Clients that ask for {model} get this model instead of {from}, because it takes that name."
        );
        losses.extend(self.of_move(name, (&from, model), &aliases));
        losses.retain(|loss| loss.kind != LossKind::Keys);
        losses.push(Loss::new(LossKind::Aliases, text));
        losses
    }

    /// A removed model's pools bind whichever model gets its name.
    fn kept_pools(&self, model: &ModelName) -> Option<Loss> {
        let pools: Vec<String> =
            self.state.placement.policy(model).pools.iter().map(ToString::to_string).collect();
        let text = format!(
            "{model} keeps the pools of the removed model ({}), so other Macs do not load it: \
             `pomona model place {model} --pool POOL` changes them after the pull.",
            pools.join(", ")
        );
        (!pools.is_empty() && !self.state.catalogue.contains_key(model))
            .then(|| Loss::new(LossKind::Pools, text))
    }

    pub(super) fn of_replacement(&self, model: &ModelName, copies: &Copies) -> Vec<Loss> {
        let places =
            if copies.nodes.is_empty() { String::new() } else { format!(", on {}", some_of(&copies.nodes)) };
        let text =
            format!("These files are another model than {model}, and overwrite every copy of it{places}.");
        let mut losses = vec![Loss::new(LossKind::Copies, text)];
        if !copies.disconnected.is_empty() {
            let text =
                format!("A copy on {} (not connected) is overwritten later.", some_of(&copies.disconnected));
            losses.push(Loss::new(LossKind::AbsentHolders, text));
        }
        let aliases = self.aliases_of(model);
        if !aliases.is_empty() {
            let text = format!("Clients that ask for {} get the other model too.", some_of(&aliases));
            losses.push(Loss::new(LossKind::Aliases, text));
        }
        losses.extend(self.keys_limited_to(model, "get the other model"));
        if self.overrides(model) != Default::default() {
            let text = format!(
                "The overrides of {model} apply to the other model: see `pomona model sampling {model}`."
            );
            losses.push(Loss::new(LossKind::Overrides, text));
        }
        losses.extend(self.jobs_of(model, None));
        losses
    }

    /// Nothing is lost while a copy remains that the team can use.
    pub(super) fn of_removal(&self, removal: &Removal<'_>, copies: &Copies) -> Vec<Loss> {
        let model = removal.model;
        let is_cleared =
            |node: &String| removal.cleared.as_ref().is_none_or(|cleared| cleared.contains(node));
        let (deleted, remaining): (Vec<String>, Vec<String>) =
            copies.nodes.iter().cloned().partition(is_cleared);
        let (unreadable, readable): (Vec<String>, Vec<String>) =
            remaining.into_iter().partition(|node| copies.unreadable.contains(node));
        let serves_team = |node: &String| !copies.declining.contains(node);
        if !readable.is_empty() {
            let text = format!(
                "This deletes the last copy of {model} that the team can use. It is also on {}, where `node.share` \
                 declines other people's requests.",
                some_of(&readable)
            );
            let is_last = deleted.iter().any(serves_team) && !readable.iter().any(serves_team);
            return Vec::from_iter(is_last.then(|| Loss::new(LossKind::Copies, text)));
        }
        if !unreadable.is_empty() {
            let text = format!(
                "This deletes the last readable copy of {model}. The copy on {} cannot be read: see `pomona status`.",
                some_of(&unreadable)
            );
            let mut losses = vec![Loss::new(LossKind::Copies, text)];
            losses.extend(self.of_stranded(model));
            losses.retain(|_| removal.has_own_copy || !deleted.is_empty());
            return losses;
        }

        let mut losses = Vec::new();
        if removal.has_own_copy || !deleted.is_empty() {
            let which = if deleted.len() > 1 { "every copy" } else { "the last copy" };
            let place = if removal.has_own_copy { "this machine".to_owned() } else { some_of(&deleted) };
            losses.push(Loss::new(LossKind::Copies, format!("This deletes {which} of {model}, on {place}.")));
        }
        if !copies.in_catalogue {
            return losses;
        }
        let mut absent = copies.disconnected.clone();
        absent.retain(|node| removal.cleared.is_none() || !is_cleared(node));
        if !absent.is_empty() {
            let text =
                format!("A copy on {} (not connected) stays, and may bring {model} back.", some_of(&absent));
            losses.push(Loss::new(LossKind::AbsentHolders, text));
        }
        if !removal.keeps_pools && !self.state.placement.policy(model).pools.is_empty() {
            let text =
                format!("The pools of {model} are forgotten, because a coordinator runs an older Pomona.");
            losses.push(Loss::new(LossKind::Pools, text));
        }
        losses.extend(self.of_names_without(model));
        losses.extend(self.jobs_of(model, None));
        losses
    }

    /// What is lost with a model that stays in the catalogue without a copy, as after the removal of its only Mac.
    pub(super) fn of_stranded(&self, model: &ModelName) -> Vec<Loss> {
        let without_answer = |alias: String| {
            let text = format!(
                "Clients that ask for {alias} lose {model}: `pomona model alias {} MODEL` gives them another model.",
                shell_word(&alias)
            );
            Loss::new(LossKind::Aliases, text)
        };
        let mut losses = Vec::from_iter(self.aliases_of(model).into_iter().map(without_answer));
        losses.extend(self.keys_limited_to(model, "lose it"));
        losses.extend(self.jobs_of(model, None));
        losses
    }

    /// What becomes of the names that lead to a model which leaves the catalogue.
    fn of_names_without(&self, model: &ModelName) -> Vec<Loss> {
        let mut losses = Vec::new();
        for alias in self.aliases_of(model) {
            losses.push(Loss::new(LossKind::Aliases, without_model(&alias)));
            losses.extend(privacy_loss(self.state, &alias, model, None));
        }
        let aliases = self.state.aliases.in_force();
        match aliases.find(model.as_str()).filter(|to| *to != model && self.state.catalogue.contains_key(to))
        {
            Some(to) => losses.extend(privacy_loss(self.state, model.as_str(), model, Some(to))),
            // Only colleagues have keys, and the operator does not know their settings.
            None if !self.state.keys.keys.is_empty() => {
                losses.push(Loss::new(LossKind::Aliases, without_model(model.as_str())));
            }
            None => {}
        }
        // A key that names the model follows an alias of that name.
        let has_successor = aliases.named(model.as_str()).is_some_and(|to| to != model);
        let loses_it = |terms: &KeyTerms| {
            self.is_limited_to(terms, model) && !(has_successor && terms.models.contains(model))
        };
        losses.extend(self.keys(loses_it, &format!("are limited to {model} or its aliases, and lose it")));
        losses
    }

    /// What stays behind when `name` goes from one model to another, with the aliases `after`.
    fn of_move(&self, name: &str, (from, to): (&ModelName, &ModelName), after: &Aliases) -> Vec<Loss> {
        if from == to {
            return Vec::new();
        }
        let mut losses = Vec::from_iter(privacy_loss(self.state, name, from, Some(to)));

        let before = self.state.aliases.in_force();
        let refused = format!("may use {from} but not {to}, so they get 403 for {name}");
        losses.extend(
            self.keys(|terms| self.allows(terms, &before, from) && !self.allows(terms, after, to), &refused),
        );
        let is_unlimited = |terms: &KeyTerms| {
            terms.of_models.contains_key(from)
                && !terms.of_models.contains_key(to)
                && self.allows(terms, after, to)
        };
        losses.extend(self.keys(is_unlimited, &format!("have limits for {from}, and none for {to}")));

        let [old, new] = [from, to].map(|model| self.state.placement.policy(model));
        if MachineRole::ALL.into_iter().any(|role| !old.is_in_pool(role) && new.is_in_pool(role)) {
            let pools: String = old.pools.iter().map(|role| format!(" --pool {role}")).collect();
            let text = format!(
                "{to} may run on more kinds of Mac than {from}: `pomona model place {to}{pools}` limits it too."
            );
            losses.push(Loss::new(LossKind::Pools, text));
        }
        if self.overrides(from) != Default::default() && self.overrides(from) != self.overrides(to) {
            let text =
                format!("The overrides of {from} do not apply to {to}: see `pomona model sampling {from}`.");
            losses.push(Loss::new(LossKind::Overrides, text));
        }
        let records = self.state.catalogue.get(from).zip(self.state.catalogue.get(to));
        losses.extend(records.and_then(|(old, new)| of_successor(name, old, new)));
        losses.extend(self.of_abilities(from, to));
        losses.extend(self.jobs_of(from, Some(after)));
        losses
    }

    fn of_abilities(&self, from: &ModelName, to: &ModelName) -> Option<Loss> {
        let (old, new) = (self.state.catalogue.get(from)?, self.state.catalogue.get(to)?);
        if let Some((before, now)) =
            old.known_task().zip(new.known_task()).filter(|(before, now)| before != now)
        {
            return Some(Loss::new(
                LossKind::Aliases,
                format!("The task of {from} is {before}, and that of {to} is {now}."),
            ));
        }
        let [before, now] =
            [old, new].map(|model| self.usable_contexts.get(&model.name).copied().unwrap_or(model.context));
        (now < before).then(|| {
            let text = format!(
                "{to} has {now} tokens of context instead of {before}. Invited agents keep the old figure, so a long \
                 conversation is refused once, and then shortened: `pomona key rotate NAME` prints a new invitation."
            );
            Loss::new(LossKind::Context, text)
        })
    }

    fn allows(&self, terms: &KeyTerms, aliases: &Aliases, model: &ModelName) -> bool {
        KeyModels::with_aliases(terms, aliases, |name| self.state.catalogue.contains_key(name)).allow(model)
    }

    /// Whether a key's list of models names this one, or an alias of it.
    fn is_limited_to(&self, terms: &KeyTerms, model: &ModelName) -> bool {
        !terms.models.is_empty() && self.allows(terms, &self.state.aliases.in_force(), model)
    }

    fn keys_limited_to(&self, model: &ModelName, effect: &str) -> Option<Loss> {
        let effect = format!("are limited to {model} or its aliases, and {effect}");
        self.keys(|terms| self.is_limited_to(terms, model), &effect)
    }

    fn aliases_of(&self, model: &ModelName) -> Vec<String> {
        let aliases = self.state.aliases.in_force().models.into_iter();
        aliases.filter(|(_, target)| target == model).map(|(alias, _)| alias.into()).collect()
    }

    fn overrides(
        &self,
        model: &ModelName,
    ) -> (pomona_common::SamplingDefaults, Option<pomona_common::Effort>) {
        let set = self.state.sampling.current();
        (SamplingOverrides::of(set, model), SamplingOverrides::effort_of(set, model))
    }

    fn keys(&self, is_affected: impl Fn(&KeyTerms) -> bool, effect: &str) -> Option<Loss> {
        let affected = self.state.keys.keys.values().filter(|key| is_affected(&key.terms));
        let names: Vec<String> = affected.map(|key| key.name.clone()).collect();
        let text = format!("These keys {effect}: {}. `pomona key change` changes a key.", some_of(&names));
        (!names.is_empty()).then(|| Loss::new(LossKind::Keys, text))
    }

    /// The unfinished jobs whose lines may mean this model. If it stays, with the aliases `after`, most keep it,
    /// but not those whose key had it only through an alias.
    fn jobs_of(&self, model: &ModelName, after: Option<&Aliases>) -> impl Iterator<Item = Loss> {
        let may_keep = move |job: &ListedJob, after: &Aliases| {
            let mut keys = self.state.keys.keys.values().filter(|key| job.has_key && key.name == job.owner);
            job.keeps_model && keys.all(|key| self.allows(&key.terms, after, model))
        };
        let is_affected = move |job: &&ListedJob| {
            job.status == "in_progress"
                && job.model.as_ref().is_none_or(|own| own == model)
                && !after.is_some_and(|after| may_keep(job, after))
        };
        self.jobs.iter().filter(is_affected).map(|ListedJob { id, owner, .. }| {
            let text = format!(
                "Job {id} of {owner} is unfinished, and its remaining lines may go to another model, or wait for one: \
                 `pomona batch cancel {id}` stops it."
            );
            Loss::new(LossKind::Jobs, text)
        })
    }
}

/// The first loss of privacy if these aliases came into force.
pub(in crate::admin) fn privacy_lost_with(state: &ClusterState, after: &Aliases) -> Option<Loss> {
    let before = state.aliases.in_force();
    let patterns = before.models.keys().chain(after.models.keys());
    patterns.filter(|alias| before.models.get(alias) != after.models.get(alias)).find_map(|alias| {
        // An operator names an alias because clients ask for it, so here `*` counts.
        let is_model = state.catalogue.keys().any(|model| model.as_str() == alias.as_str());
        let by_catch_all = || before.find(alias.as_str()).filter(|_| !is_model).cloned();
        let from = former_model(state, &before, alias.as_str()).or_else(by_catch_all)?;
        let to = after.find(alias.as_str()).filter(|to| state.catalogue.contains_key(to));
        let is_change = to.is_some() || state.catalogue.contains_key(&from);
        privacy_loss(state, alias.as_str(), &from, to).filter(|_| is_change)
    })
}

/// Without a model, only `default` still answers: with one that the endpoint chooses.
fn privacy_loss(state: &ClusterState, name: &str, from: &ModelName, to: Option<&ModelName>) -> Option<Loss> {
    let is_open = |model: &&ModelName| !state.clouds.is_private(model);
    let chats = state.catalogue.values().filter(|model| model.task().is_chat() && name == DEFAULT_ALIAS);
    let to = match to {
        Some(to) => Some(to).filter(is_open),
        None => chats.map(|model| &model.name).find(is_open),
    };
    let to = to.filter(|_| state.clouds.is_private(from))?;
    let remedy = if state.catalogue.contains_key(to) {
        format!("`pomona cloud private {to}` prevents that")
    } else {
        "pull it under a new name, make it private, and move the alias".to_owned()
    };
    let text = format!(
        "{from} is private, and {to} is not, so prompts for {name} may reach rented Macs and clouds: {remedy}."
    );
    Some(Loss::new(LossKind::Privacy, text))
}

fn without_model(name: &str) -> String {
    let effect = if name == DEFAULT_ALIAS { "get the endpoint's choice" } else { "get 404" };
    format!(
        "Clients that ask for {name} {effect}: `pomona model alias {} MODEL` gives them a model.",
        shell_word(name)
    )
}
