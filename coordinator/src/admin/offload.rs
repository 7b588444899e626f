//! Operators' limits on watts, above which nodes shed batch work.

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path as UrlPath;
use axum::routing::put;
use pomona_decide::{Comfort, Command};

use super::membership::find;
use super::{Admin, AdminCaller, Answer, bad_request, parsed, write};

/// More watts than any machine of a team draws.
const WATTS_MAX: u16 = 1000;

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/nodes/{node}/comfort", put(set_comfort))
}

async fn set_comfort(admin: AdminCaller, UrlPath(node): UrlPath<String>, body: Bytes) -> Answer {
    let comfort: Comfort = parsed(&body)?;
    if matches!(comfort, Comfort::Watts(watts) if !(1..=WATTS_MAX).contains(&watts)) {
        return Err(bad_request(format!(
            "comfort is 1 to {WATTS_MAX} watts, or \"off\""
        )));
    }
    let node = find(&admin, &node).await?;
    write(&admin, Command::SetComfort { node, comfort }).await
}
