//! Requests whose model needs the memory of another one, as `coordinator/src/dispatch/switches.rs`.

use pomona_common::{ModelName, Request};
use pomona_decide::planner::{Switch, awaits_turn, has_other_place, switch};
use pomona_decide::{Command, Inventory};

use super::{Coordinator, Effect};

/// Milliseconds between two choices for a parked request.
const PLACE_POLL_INTERVAL_MS: u64 = 1_000;

impl Coordinator {
    /// Proposes switches for the requests that look for a target.
    pub(super) fn make_room(&mut self, now: u64, now_s: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut expecting = Vec::new();
        for (number, request) in self.answers.searching(now).filter(|(_, request)| self.lacks_place(request))
        {
            let found = self.switch(request, now, now_s);
            if matches!(found, Some(Switch::Step(_))) {
                expecting.push(number);
            }
            effects.extend(self.proposals(request, found, now_s));
        }

        for number in expecting {
            self.answers.expect_model(number, now);
        }
        effects
    }

    /// Chooses again for the parked requests, and moves those whose model has a better place.
    pub(super) fn move_parked(&mut self, now: u64, now_s: u64) -> Vec<Effect> {
        if now < self.reviewed_parked + PLACE_POLL_INTERVAL_MS {
            return Vec::new();
        }
        self.reviewed_parked = now;

        let mut effects = Vec::new();
        let mut leaving = Vec::new();
        for (number, relay) in self.answers.parked() {
            let (request, node, nodes) = (relay.rest(), relay.target(), self.inventory(now));
            let stays = relay.has_returned() && awaits_turn(&self.state, &nodes, request, node, now_s);
            if !stays && has_other_place(&self.state, &nodes, request, node, now_s) {
                leaving.push(number);
            } else {
                effects.extend(self.proposals(request, self.switch(request, now, now_s), now_s));
            }
        }

        for number in leaving {
            let next = self.answers.leave_parking(number, now);
            effects.extend(self.follow(next, now));
        }
        effects
    }

    /// Whether no connected node that serves a request is planned to have its model.
    pub(super) fn lacks_place(&self, request: &Request) -> bool {
        !request.seek.is_optional()
            && !self.sessions.iter().any(|(id, connected)| {
                self.state.is_planned_on(&request.model, *id)
                    && connected.audience.includes(request.hints.origin)
            })
    }

    pub(super) fn switch(&self, request: &Request, now: u64, now_s: u64) -> Option<Switch> {
        let ingress = self.asked_by.get(&(request.id.bits() as u64)).copied();
        switch(&self.state, &self.inventory(now), request, ingress, now_s)
    }

    /// Records the use that nodes report, as `coordinator/src/nodes/inventory.rs` does.
    pub(super) fn uses_to_record(&self, inventory: &Inventory, now_s: u64) -> Vec<Command> {
        let uses = inventory.values().flat_map(|node| &node.uses);
        let used = uses.filter(|(_, used)| used.is_demand());
        used.filter_map(|(model, used)| self.record_use(model, now_s - used.idle_s, now_s)).collect()
    }

    fn proposals(&self, request: &Request, found: Option<Switch>, now_s: u64) -> Vec<Effect> {
        let step = match found {
            Some(Switch::Step(step)) => Some(Command::Replan { step, now_s }),
            Some(Switch::Wait(_)) => None,
            Some(Switch::Refused(_)) | None => return Vec::new(),
        };
        let demand = self.record_use(&request.model, now_s, now_s).filter(|_| !request.hints.is_job_line);
        demand.into_iter().chain(step).map(Effect::Commit).collect()
    }

    fn record_use(&self, model: &ModelName, used_s: u64, now_s: u64) -> Option<Command> {
        let placement = &self.state.placement;
        let recorded_s = placement.used_s(model);
        // Reported times are rounded, so a second's difference is no new use.
        let is_due = used_s > recorded_s + 1 && recorded_s + placement.use_step_s(model) <= now_s;
        is_due.then(|| Command::UseModels { models: vec![model.clone()], now_s: used_s })
    }
}
