//! The admin API: one module of endpoints and types for each area, and a client.
#![forbid(unsafe_code)]

pub mod acceptance;
pub mod access;
pub mod aliases;
pub mod attention;
pub mod audit;
pub mod backup;
pub mod batches;
pub mod clouds;
pub mod coordinators;
pub mod dials;
pub mod fallback;
pub mod gates;
pub mod history;
pub mod invitation;
pub mod keys;
pub mod knobs;
pub mod leases;
pub mod losses;
pub mod membership;
pub mod models;
pub mod network_check;
pub mod node_state;
pub mod offload;
pub mod operators;
pub mod overview;
pub mod placement;
mod problem;
pub mod readiness;
pub mod sampling;
pub mod slo;
pub mod status;
pub mod tls;
pub mod tools;
pub mod truncation;
pub mod usage;
pub mod versioned;
pub mod withdrawal;

mod client;
mod endpoint;
mod error;
mod names;
mod socket;

use serde::{Deserialize, Serialize};

pub use client::{BlockingClient, Client, ClientError, Reply};
pub use endpoint::{Access, Endpoint, Event, Events, Method, Route};
pub use error::{AdminError, ErrorCode};
pub use names::{misspelling_of, nearest, shell_quoted, shell_word, some_of, unknown_name};
pub use socket::AdminSocket;

/// Header with the user's name for the audit log. It is not verified.
pub const USER_HEADER: &str = "x-pomona-user";

/// A client that waits for another response asks this, to tell a slow coordinator from a frozen one.
pub const PING: Endpoint<(), Empty> = Endpoint::get("/admin/v1/ping", Access::AnyNode);

/// Every route. The coordinator serves no other.
pub fn routes() -> impl Iterator<Item = &'static Route> {
    const AREAS: &[&[Route]] = &[
        &[PING.route],
        acceptance::ROUTES,
        aliases::ROUTES,
        attention::ROUTES,
        audit::ROUTES,
        backup::ROUTES,
        batches::ROUTES,
        clouds::ROUTES,
        coordinators::ROUTES,
        fallback::ROUTES,
        gates::ROUTES,
        history::ROUTES,
        invitation::ROUTES,
        keys::ROUTES,
        knobs::ROUTES,
        dials::ROUTES,
        leases::ROUTES,
        losses::ROUTES,
        membership::ROUTES,
        models::ROUTES,
        offload::ROUTES,
        operators::ROUTES,
        overview::ROUTES,
        placement::ROUTES,
        sampling::ROUTES,
        slo::ROUTES,
        status::ROUTES,
        tls::ROUTES,
        truncation::ROUTES,
        usage::ROUTES,
    ];
    AREAS.iter().copied().flatten()
}

/// The response to a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// False if the cluster was in that state already.
    pub changed: bool,
}

/// The response `{}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

#[cfg(test)]
mod tests;
