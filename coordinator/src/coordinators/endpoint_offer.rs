//! What coordinators tell each other about their `/v1`, so that any of them can describe the team's endpoints.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Never rename a field or a variant in it: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointOffer {
    /// Whether other machines reach it. A closed one is described as `listen --http` would leave it.
    pub(crate) is_open: bool,
    /// The URL without `/v1`, by a name that the certificate covers.
    pub(crate) origin: String,
    /// The base URL, by its address.
    pub(crate) url: String,
    pub(crate) trust: Trust,
    /// Whether a new coordinator opens its own endpoint in the same way.
    pub(crate) is_passed_on: bool,
    /// Notes that are printed with an invitation to this endpoint.
    pub(crate) notes: Vec<String>,
}

/// How a client verifies an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Trust {
    #[default]
    PlainHttp,
    ClusterRoot,
    OwnCertificate,
}

/// This coordinator's offer; `None` while it starts. Clones share it.
pub(crate) type OwnOffer = Arc<Mutex<Option<EndpointOffer>>>;

/// The endpoints that one invitation lists, in order. A client has one set of roots, and its key must not fall back
/// to plain HTTP. Without an open endpoint it is the first of `offers`.
pub(crate) fn for_invitation(offers: &[EndpointOffer]) -> Vec<&EndpointOffer> {
    let open = || offers.iter().filter(|offer| offer.is_open);
    let Some(first) = open().min_by_key(|offer| offer.trust == Trust::PlainHttp) else {
        return offers.iter().take(1).collect();
    };

    let mut listed: Vec<&EndpointOffer> = Vec::new();
    for offer in open().filter(|offer| offer.trust == first.trust) {
        if listed.iter().all(|earlier| earlier.origin != offer.origin) {
            listed.push(offer);
        }
    }
    listed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_lists_the_open_endpoints_that_one_root_verifies() {
        use Trust::{ClusterRoot, OwnCertificate, PlainHttp};
        let offer = |origin: &str, is_open, trust| EndpointOffer {
            origin: origin.into(),
            is_open,
            trust,
            ..EndpointOffer::default()
        };

        for (offers, expected) in [
            (
                vec![
                    offer("a", false, ClusterRoot),
                    offer("b", true, ClusterRoot),
                    offer("c", true, ClusterRoot),
                ],
                "bc",
            ),
            (
                vec![
                    offer("a", true, PlainHttp),
                    offer("b", true, ClusterRoot),
                    offer("c", true, OwnCertificate),
                ],
                "b",
            ),
            (vec![offer("a", true, OwnCertificate), offer("a", true, OwnCertificate)], "a"),
            (vec![offer("a", false, ClusterRoot), offer("b", false, ClusterRoot)], "a"),
        ] {
            let origins: String = for_invitation(&offers).iter().map(|offer| offer.origin.as_str()).collect();
            assert_eq!(origins, expected);
        }
    }
}
