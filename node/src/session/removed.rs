//! Refuses a coordinator that is known as removed, unless its quorum shows that a recovered copy has said so.

use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::protocol::coordinator_facts::CoordinatorFacts;
use pomona_link::{LinkError, Session};

use super::{REMOVED, WELCOME_TIMEOUT};
use crate::cluster::coordinators::Coordinators;

/// Returns the facts that rebut a notice of this coordinator's removal, if there is such a notice.
///
/// # Errors
/// The notice holds. The session is closed then.
pub(super) async fn admit(
    session: &Session,
    coordinators: &Coordinators,
) -> Result<Option<CoordinatorFacts>, LinkError> {
    let Some(number) = session.peer().role.coordinator().filter(|number| coordinators.is_removed(*number))
    else {
        return Ok(None);
    };

    let rebuttal = ask_quorum(session).await.filter(|facts| coordinators.is_rebutted(number, facts));
    if rebuttal.is_none() {
        coordinators.refuse(session);
        return Err(LinkError::Closed(REMOVED.into()));
    }
    Ok(rebuttal)
}

/// Asks for the coordinator's quorum. Sends no hello, since that would make the coordinator route requests here.
async fn ask_quorum(session: &Session) -> Option<CoordinatorFacts> {
    let (mut send, mut receive) = session.open().await.ok()?;
    send.send(&NodeMessage::AskQuorum).await.ok()?;
    match receive.expect(WELCOME_TIMEOUT).await.ok()? {
        CoordinatorMessage::Facts(facts) => Some(*facts),
        _ => None,
    }
}
