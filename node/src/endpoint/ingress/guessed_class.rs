//! Runs a list that only its length has made batch work, on a machine that sheds batch work to save its battery.

use pomona_api::{GenerationStream, NO_CLOUD_FOR_VECTORS};
use pomona_common::{Class, Failure, Request};
use pomona_node_decide::LocalModel;

use super::Ingress;

impl Ingress {
    /// Starts a part of the list as batch work on any machine, or else as background work here. Also returns that class.
    pub(crate) async fn start_guessed_batch(
        &self,
        mut part: Request,
    ) -> Result<(GenerationStream, Class), Failure> {
        if !self.refuses_only_to_save_power(&part) {
            return Ok((self.generate(part, Err(NO_CLOUD_FOR_VECTORS)).await?, Class::Batch));
        }

        // The list's pause is left out, because no wait ends this refusal.
        match pomona_dispatch::generate(self, &part).await {
            Err(Failure::Overloaded { .. }) => {}
            outcome => return Ok((outcome?, Class::Batch)),
        }

        part.class = Class::Background;
        part.hints.only_nodes = vec![self.id];
        Ok((pomona_dispatch::generate(self, &part).await?, Class::Background))
    }

    fn refuses_only_to_save_power(&self, part: &Request) -> bool {
        let is_target = self.list(Class::Batch).local().is_some() && self.here(part) != LocalModel::Absent;
        let instructions = self.instructions.borrow();
        is_target && self.supervisor.power_saving().explains(instructions.shedding, instructions.power_budget)
    }
}
