//! Lets one thread end the requests that another one waits for.

use super::Endpoint;

impl Endpoint {
    /// A copy that shares no connection with this one.
    pub(crate) fn with_own_connections(&self) -> Self {
        Self { agent: ureq::Agent::new_with_config(self.agent.config().clone()), ..self.clone() }
    }

    /// Closes the connections of this endpoint and its clones for good, so the server ends their answers.
    pub(crate) fn disconnect(self) {
        self.agent.shutdown();
    }
}
