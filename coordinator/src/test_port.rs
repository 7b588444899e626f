//! A coordinator's port on loopback, for tests that play its nodes and peers.

use std::net::SocketAddr;
use std::sync::Arc;

use pomona_common::{ClusterId, NodeId};
use pomona_ledger::Ledger;
use pomona_link::blobs::BlobFolder;
use pomona_link::{Accepted, Authority, Endpoint, Purpose, Role, Session};
use pomona_raft::{Replica, ReplicaConfig};

use crate::coordinators::peers::Peers;
use crate::coordinators::removal::OwnRemoval;
use crate::nodes::connected::Connected;
use pomona_common::protocol::control::Hello;

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

pub(crate) struct Port {
    pub(crate) folder: tempfile::TempDir,
    authority: Authority,
    endpoint: Arc<Endpoint>,
}

impl Port {
    pub(crate) fn open() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
        let identity = authority.issue(Role::Coordinator(1)).unwrap();
        let endpoint = Arc::new(Endpoint::server(loopback(), identity).unwrap());
        Self { folder, authority, endpoint }
    }

    /// Returns the dialler's end of a session, and the coordinator's.
    pub(crate) async fn connect(&self, role: Role, purpose: Purpose) -> (Session, Session) {
        let identity = self.authority.issue(role).unwrap();
        let client = Endpoint::client(loopback(), identity).unwrap();
        let accept = async { self.endpoint.accept().await.unwrap().finish().await.unwrap() };
        let address = self.endpoint.local_address().unwrap();
        let (dialled, Accepted::Session(accepted)) = tokio::join!(client.dial(address, purpose), accept)
        else {
            panic!("no session");
        };
        (dialled.unwrap(), accepted)
    }

    pub(crate) async fn control(&self, node: NodeId) -> (Session, Arc<Connected>) {
        let (own, accepted) = self.connect(Role::Node(node), Purpose::Control).await;
        let hello = Hello { name: node.short(), instance: 1, ..Hello::default() };
        (own, Arc::new(Connected::new(accepted, hello)))
    }

    /// Starts the replica of coordinator 1, whose blobs are in the subfolder `blobs`.
    pub(crate) async fn start_replica(&self) -> (Peers, Replica) {
        let folder = self.folder.path().to_owned();
        let ledger = Ledger::new(1, folder.join("ledger"), folder.join("usage"));
        let blobs = BlobFolder::open(&folder.join("blobs"), |_| None).unwrap();
        let own = (1, OwnRemoval::open(folder.clone()));
        let peers =
            Peers::new(own, self.endpoint.clone(), &[], ledger, blobs, pomona_admin::Client::new("", ""));
        pomona_raft::create_databases(&folder).unwrap();
        let replica = Replica::start(ReplicaConfig { id: 1, folder }, peers.clone()).await;
        (peers, replica.unwrap())
    }
}
