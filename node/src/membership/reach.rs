//! Checks whether this machine reaches coordinators and is accepted, for `pomona doctor` and `node connect`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use pomona_cluster_config::Config;
use pomona_common::{ClusterId, NodeId};
use pomona_link::{
    Authority, CloseCode, Endpoint, GivenAddresses, Identity, LinkError, Membership, Purpose, Role,
    any_port_toward, coordinator_credentials, renew, resolve,
};

use crate::cluster::credentials::coordinator_count;

/// A coordinator that refuses a node says so within this time.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(400);
/// Short, because a laptop without a network waits this long for a given host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// This machine's membership in a cluster, read without starting a node.
pub struct ClusterMembership {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Where coordinators may be.
    pub coordinators: BTreeSet<SocketAddr>,
    /// How many coordinators the cluster named last.
    pub coordinator_count: usize,
    /// Where its node waits for coordinators to dial. Other processes of such a machine may reach none.
    pub dial_back: Option<SocketAddr>,
    identity: Identity,
}

/// Reads this machine's membership; `None` when it belongs to no cluster as a node.
///
/// # Errors
/// The stored membership is damaged.
pub fn belonging(config: &Config) -> Result<Option<ClusterMembership>, LinkError> {
    let folder = config.state_folder().membership();
    let Some(membership) = Membership::open(&folder)? else {
        return Ok(None);
    };
    let mut own = ClusterMembership::of(&membership);
    own.coordinator_count = coordinator_count(&folder).unwrap_or(own.coordinator_count);
    own.dial_back = crate::dial_back_address(config)?;
    // A node runs without a damaged file too, and `pomona node connect` reports it.
    let mut given = GivenAddresses::in_state(&config.state).read().unwrap_or_default();
    given.extend_from_slice(&config.coordinators);
    own.coordinators.extend(resolve(&given, LOOKUP_TIMEOUT).into_iter().flatten().flatten());
    Ok(Some(own))
}

/// Dials coordinators from any machine of a cluster, with or without a node.
pub struct Prober {
    pub cluster: ClusterId,
    /// The addresses that the cluster named last.
    pub stored: Vec<SocketAddr>,
    pub has_coordinator: bool,
    caller: Caller,
}

enum Caller {
    Member(ClusterMembership),
    /// A certificate from the authority on this machine, for no node of the cluster.
    Anonymous(Identity),
}

impl Prober {
    /// Reads this machine's credentials; `None` when it belongs to no cluster.
    ///
    /// # Errors
    /// They are damaged.
    pub fn open(config: &Config) -> Result<Option<Self>, LinkError> {
        let state = config.state_folder();
        let folder = state.authority();
        let has_coordinator = state.has_coordinator();
        let mut stored = coordinator_credentials::read_coordinators(&folder)?;
        let (cluster, caller) = match Membership::open(&state.membership())? {
            Some(membership) => {
                stored.extend_from_slice(membership.coordinators());
                (membership.cluster(), Caller::Member(ClusterMembership::of(&membership)))
            }
            None if has_coordinator => {
                let authority = Authority::open(&folder)?;
                let identity = authority.issue(Role::Node(NodeId::from_bits(0)))?;
                (authority.cluster(), Caller::Anonymous(identity))
            }
            None => return Ok(None),
        };
        Ok(Some(Self { cluster, stored, has_coordinator, caller }))
    }

    /// Returns the shortest round-trip time to the coordinator at an address.
    ///
    /// # Errors
    /// No coordinator of this cluster answers there, or it refuses this machine's node.
    pub async fn probe(&self, address: SocketAddr) -> Result<Duration, LinkError> {
        let identity = match &self.caller {
            Caller::Member(membership) => return membership.reach(address).await,
            Caller::Anonymous(identity) => identity.clone(),
        };
        let endpoint = Endpoint::client(any_port_toward(address), identity)?;
        let session = endpoint.dial(address, Purpose::Control).await?;
        let round_trip = session.shortest_round_trip();
        session.close("reachability check done");
        endpoint.close().await;
        Ok(round_trip)
    }
}

impl ClusterMembership {
    fn of(membership: &Membership) -> Self {
        Self {
            cluster: membership.cluster(),
            node: membership.node(),
            coordinators: membership.coordinators().iter().copied().collect(),
            coordinator_count: membership.coordinators().len(),
            dial_back: None,
            identity: membership.identity(),
        }
    }

    /// Whether its certificate has run out.
    pub fn has_expired(&self) -> bool {
        self.identity.has_expired()
    }

    /// Opens a session with a coordinator, and closes it. Returns the shortest round-trip time.
    ///
    /// # Errors
    /// No coordinator answers there, or it refuses this machine.
    pub async fn reach(&self, address: SocketAddr) -> Result<Duration, LinkError> {
        Ok(self.identify(address).await?.1)
    }

    /// As [`Self::reach`], with the number of the coordinator that answers.
    ///
    /// # Errors
    /// As [`Self::reach`].
    pub async fn identify(&self, address: SocketAddr) -> Result<(Option<u64>, Duration), LinkError> {
        self.reach_within(address, REFUSAL_TIMEOUT).await
    }

    /// As [`Self::identify`], waiting this long for a refusal.
    ///
    /// # Errors
    /// As [`Self::reach`].
    pub async fn reach_within(
        &self,
        address: SocketAddr,
        wait: Duration,
    ) -> Result<(Option<u64>, Duration), LinkError> {
        let mut identity = self.identity.clone();
        if !identity.is_current() {
            // For this check only: the node stores its own renewals.
            let certificate = renew::renew(address, &identity).await?;
            identity = identity.with_certificate(certificate);
        }
        let endpoint = Endpoint::client(any_port_toward(address), identity)?;
        let session = endpoint.dial(address, Purpose::Control).await?;
        // A revoked node is told so after the handshake.
        let refused = tokio::time::timeout(session.round_trip() * 2 + wait, session.ended()).await;
        let (code, round_trip) = (session.close_code(), session.shortest_round_trip());
        session.close("reachability check done");
        endpoint.close().await;
        match refused {
            Ok(_) if code == Some(CloseCode::Revoked) => Err(LinkError::Revoked),
            Ok(_) if session.has_ended_as_outdated() => Err(LinkError::Outdated(address)),
            Ok(why) => Err(LinkError::Closed(why)),
            Err(_) => Ok((session.peer().role.coordinator(), round_trip)),
        }
    }
}
