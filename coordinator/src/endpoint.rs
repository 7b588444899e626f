//! The coordinator's side of `/v1`: the backend behind the routes of `pomona_api`, its API keys, and the usage records
//! of all endpoints.

pub(crate) mod backend;
pub(crate) mod gather;
pub(crate) mod keys;
pub(crate) mod router_slot;
