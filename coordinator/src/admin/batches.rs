//! The batch jobs of all owners, for operators and the page.

use std::future::ready;

use pomona_admin::batches as api;

use super::{AdminCaller, Routes};
use crate::batches::waiting;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::LIST, |admin: AdminCaller, [], ()| {
        let state = admin.backend.replica.known();
        ready(Ok(api::list(&state, |job| waiting::reason(&admin.backend, job))))
    })
}
