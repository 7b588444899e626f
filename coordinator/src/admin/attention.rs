//! What needs an operator's attention.

use pomona_admin::attention::{self as api, Attention, Facts};
use pomona_clocks::wall_s;
use pomona_cluster_config::{HttpEndpoint, TlsConfig, TlsSource};
use pomona_link::https::Certificates;

use super::{AdminCaller, AdminError, Routes, status};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::ATTENTION, attention)
}

async fn attention(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Attention, AdminError> {
    let (_, has_tls) = admin.listening.http();
    let tls = has_tls.then(|| admin.tls.clone());
    let expiry = tokio::task::spawn_blocking(move || certificate_expires_s(&tls?));
    let certificate_expires_s = expiry.await.ok().flatten();
    let status = status::whole(&admin).await;
    let tickets = Vec::from(admin.backend.replica.known().gates.tickets.clone());
    Ok(Attention::of(Facts { status: &status, tickets: &tickets, certificate_expires_s, now_s: wall_s() }))
}

/// Reads the files each time, as the endpoint reloads them when they change.
fn certificate_expires_s(tls: &TlsConfig) -> Option<u64> {
    match tls.source_of(HttpEndpoint::Coordinator)? {
        TlsSource::Files { certificate, key } => Certificates::read(certificate, key).ok()?.expires_s(),
        TlsSource::Cluster => None,
    }
}
