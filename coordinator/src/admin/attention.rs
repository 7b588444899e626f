//! What needs an operator's attention.

use pomona_admin::attention::{self as api, Attention, Facts};
use pomona_admin::network_check::NetworkCheck;
use pomona_clocks::wall_s;
use pomona_cluster_config::{HttpEndpoint, TlsConfig, TlsSource};
use pomona_link::https::Certificates;

use super::{AdminCaller, AdminError, Routes, status};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::ATTENTION, attention)
}

async fn attention(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Attention, AdminError> {
    let (_, has_tls) = admin.listening.http();
    let tls = has_tls.then(|| admin.team_listener.tls.clone());
    let state = admin.state_folder.clone();
    let files = move || (tls.as_ref().and_then(certificate_expires_s), NetworkCheck::read_own(&state));
    let (certificate_expires_s, network) = tokio::task::spawn_blocking(files).await.unwrap_or_default();
    let denial = network.and_then(|check| check.denial());
    let status = status::whole(&admin).await;
    let tickets = Vec::from(admin.backend.replica.known().gates.tickets.clone());
    let (denial, now_s) = (denial.as_ref(), wall_s());
    Ok(Attention::of(Facts { status: &status, tickets: &tickets, certificate_expires_s, denial, now_s }))
}

/// Reads the files each time, as the endpoint reloads them when they change.
fn certificate_expires_s(tls: &TlsConfig) -> Option<u64> {
    match tls.source_of(HttpEndpoint::Coordinator)? {
        TlsSource::Files { certificate, key } => Certificates::read(certificate, key).ok()?.expires_s(),
        TlsSource::Cluster => None,
    }
}
