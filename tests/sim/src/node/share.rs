//! An owner's choice of whom the node serves, as `node/src/machine/share.rs`.

use pomona_common::protocol::control::NodeMessage;
use pomona_common::{Audience, Failure, GenerationEvent};

use super::{Effect, Node};
use crate::wire::Wire;

impl Node {
    pub fn audience(&self) -> Audience {
        Audience::of(self.id, self.declines_since.is_some())
    }

    /// Follows the setting and the supply. When the owner begins to decline, other people's answers end.
    pub(super) fn follow_share(&mut self, now: u64) -> Vec<Effect> {
        // Reading the sensors is too slow for every tick of every node.
        let is_unconditional = self.share == pomona_common::Share::Always;
        let declines = !is_unconditional && self.share.declines(self.mac.report().conditions.supply.value());
        if declines == self.declines_since.is_some() {
            return Vec::new();
        }
        self.declines_since = declines.then_some(now);

        let mut ended = Vec::new();
        for (asked, request) in self.engine.asked().chain(self.turns.parked()) {
            if !self.audience().includes(request.hints.origin) {
                ended
                    .push((asked, GenerationEvent::Failed(Failure::declined(&request.model, "its machine"))));
            }
        }
        for (asked, _) in &ended {
            self.cancel(*asked);
        }

        let mut effects = self.pass_on(ended, now);
        let report = self.whole_report(now);
        effects.extend(self.tell_all(&report));
        effects
    }

    /// Sends a message to every coordinator.
    pub fn tell_all(&self, message: &NodeMessage) -> Vec<Effect> {
        let coordinators = self.sessions.keys();
        coordinators.map(|to| Effect::Send(*to, Wire::FromNode(Box::new(message.clone())))).collect()
    }
}
