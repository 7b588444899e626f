//! Grants the wanted claims, and records why models come and go.

use pomona_common::ModelRecord;

use crate::planner::choice::Grant;
use crate::planner::jobs::replica_reason::FOR_JOB;
use crate::planner::order::{Reason, Want};
use crate::planner::site::Site;
use crate::planner::{MAX_MOVES_PER_PLAN, Planning};
use crate::records::placement::Move;

impl<'a> Planning<'a> {
    pub(super) fn grant_all(&mut self, want: &Want<'a>) {
        while let Some(grant) = self.choose(want, |site| self.applies(want.reason, site, want))
            && self.carry_out(want, &grant)
        {}
    }

    /// Lets a model without a place use the last resorts of `Site::unplaced`. Returns whether it
    /// has none. Beside another replica, the next plan would unload the model again.
    pub(super) fn allow_last_resort(&mut self, model: &'a ModelRecord) -> bool {
        let is_unplaced = !self.has_place(model);
        for site in self.sites.values_mut().filter(|_| is_unplaced) {
            site.unplaced.insert(&model.name);
        }
        is_unplaced
    }

    /// Whether the model is placed on a node that takes requests from other machines.
    pub(super) fn has_place(&self, model: &ModelRecord) -> bool {
        self.holders(&model.name).any(|site| site.node.audience.is_team() && site.is_place_of(model))
    }

    /// Returns `false`, and does nothing, unless the evictions and the load all fit into this plan.
    pub(super) fn carry_out(&mut self, want: &Want<'a>, grant: &Grant<'a>) -> bool {
        let is_within_limit = self.moves.len() + grant.victims.len() < MAX_MOVES_PER_PLAN;
        let Some(site) = self.sites.get(&grant.node).filter(|_| is_within_limit) else {
            return false;
        };

        let reason = why_comes(site, want, grant);
        // A pin's victim takes its new place first, or a further pin could get that.
        let moving =
            grant.victims.iter().find(|victim| want.reason == Reason::Pin && self.must_move(site, victim));
        if let Some(victim) = moving {
            let is_moved =
                self.new_place(victim).is_some_and(|(moved, place)| self.carry_out(&moved, &place));
            if !is_moved || self.moves.len() + grant.victims.len() >= MAX_MOVES_PER_PLAN {
                return false;
            }
        }

        for victim in &grant.victims {
            self.unload(grant.node, &victim.name, why_victims_go(want));
        }
        self.make_move(Move { model: want.model.name.clone(), node: grant.node, load: true, reason })
    }
}

fn why_comes(site: &Site<'_>, want: &Want<'_>, grant: &Grant<'_>) -> String {
    let why = match want.reason {
        Reason::OnlyForJob | Reason::JobShare => return FOR_JOB.to_owned(),
        Reason::Count | Reason::CountForOwner if grant.candidates > 1 => {
            return format!("ranked highest of {} nodes that can take it", grant.candidates);
        }
        Reason::Count | Reason::CountForOwner => "the only node that can take it",
        Reason::Pin => "pinned here",
        _ if grant.victims.iter().any(|victim| site.is_for_job(&victim.name)) => "back after a batch job",
        Reason::Requested if grant.victims.is_empty() => "requested, and this machine has room",
        Reason::Requested => "requested, and replaces the least recently used models",
        _ if site.stored(want.model).is_some() && grant.victims.is_empty() => "stored here and fits",
        Reason::People | Reason::Spare | Reason::Stored => "in demand, and this machine has room",
    };
    why.to_owned()
}

fn why_victims_go(want: &Want<'_>) -> String {
    let name = &want.model.name;
    match want.reason {
        Reason::Pin | Reason::Count | Reason::CountForOwner => {
            format!("the policy of `{name}` needs the memory")
        }
        Reason::Requested => format!("`{name}` was requested and needs the memory"),
        Reason::People | Reason::Spare => format!("`{name}` is in demand and needs the memory"),
        Reason::OnlyForJob | Reason::JobShare => format!("a batch job of `{name}` needs the memory"),
        Reason::Stored => "no batch job needs it here any more".to_owned(),
    }
}
