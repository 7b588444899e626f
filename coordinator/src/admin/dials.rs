//! Sets the addresses at which coordinators dial machines.

use pomona_admin::Changed;
use pomona_admin::dials::{self as api, Dial};
use pomona_decide::{Command, DialTarget};

use super::membership::{find, token_id};
use super::{AdminCaller, AdminError, Routes, write};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::DIAL_TOKEN, dial_token).add(&api::DIAL_NODE, dial_node)
}

async fn dial_token(
    admin: AdminCaller,
    [id]: [String; 1],
    Dial { address }: Dial,
) -> Result<Changed, AdminError> {
    let target = DialTarget::Token(token_id(&id)?);
    write(&admin, Command::SetDial { target, address }).await
}

async fn dial_node(
    admin: AdminCaller,
    [node]: [String; 1],
    Dial { address }: Dial,
) -> Result<Changed, AdminError> {
    let target = DialTarget::Node(find(&admin, &node).await?);
    write(&admin, Command::SetDial { target, address }).await
}
