//! What needs an operator's attention.

use pomona_admin::Access;
use pomona_admin::attention::{Attention, Facts, FillingStorage};
use pomona_admin::batches::owner_name;
use pomona_admin::network_check::NetworkCheck;
use pomona_admin::status::Status;
use pomona_clocks::wall_s;
use pomona_cluster_config::{HttpEndpoint, TlsConfig, TlsSource};
use pomona_decide::ClusterState;
use pomona_link::https::Certificates;

use super::endings::{self, KeyUses};
use crate::admin::AdminCaller;

pub(super) async fn find(admin: &AdminCaller, status: &Status, uses: &KeyUses) -> Attention {
    let (_, has_tls) = admin.listening.http();
    let tls = has_tls.then(|| admin.team_listener.tls.clone());
    let folder = admin.state_folder.clone();
    let files = move || (tls.as_ref().and_then(certificate_expires_s), NetworkCheck::read_own(&folder));
    let (certificate_expires_s, network) = tokio::task::spawn_blocking(files).await.unwrap_or_default();
    let denial = network.and_then(|check| check.denial());

    let (state, now_s) = (admin.backend.replica.known(), wall_s());
    let endings = endings::find(admin, &state, uses, now_s).await;
    Attention::of(Facts {
        status,
        tickets: &Vec::from(state.gates.tickets.clone()),
        certificate_expires_s,
        denial: denial.as_ref(),
        filling_storage: &filling_storage(admin, &state),
        endings: &endings,
        now_s,
    })
}

/// Only operators see the limits of single owners, since only they see keys.
fn filling_storage(admin: &AdminCaller, state: &ClusterState) -> Vec<FillingStorage> {
    let is_operator = admin.origin.role(state).allows(Access::Operator);

    let filling = state.batches.nearly_full().into_iter().filter(|(owner, _)| owner.is_none() || is_operator);
    let named = |(owner, usage): (Option<_>, String)| FillingStorage {
        owner: owner.map(|owner| owner_name(state, owner).unwrap_or_default()),
        usage,
    };
    filling.map(named).collect()
}

/// Reads the files each time, as the endpoint reloads them when they change.
fn certificate_expires_s(tls: &TlsConfig) -> Option<u64> {
    match tls.source_of(HttpEndpoint::Coordinator)? {
        TlsSource::Files { certificate, key } => Certificates::read(certificate, key).ok()?.expires_s(),
        TlsSource::Cluster => None,
    }
}
