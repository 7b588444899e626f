//! Power budgets, above which nodes shed batch work.

use pomona_admin::{Changed, offload as api};
use pomona_decide::{Comfort, Command};

use super::membership::find;
use super::{AdminCaller, AdminError, Routes, bad_request, write};

/// More watts than any machine of a team draws.
const WATTS_MAX: u16 = 1000;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SET_COMFORT, set_comfort)
}

async fn set_comfort(
    admin: AdminCaller,
    [node]: [String; 1],
    comfort: Comfort,
) -> Result<Changed, AdminError> {
    if matches!(comfort, Comfort::Watts(watts) if !(1..=WATTS_MAX).contains(&watts)) {
        return Err(bad_request(format!("a power budget is 1 to {WATTS_MAX} watts, or \"off\"")));
    }
    let node = find(&admin, &node).await?;
    write(&admin, Command::SetComfort { node, comfort }).await
}
