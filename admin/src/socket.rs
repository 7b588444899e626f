//! The Unix socket of the admin API. It accepts connections only from its owner's uid.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use pomona_common::limits;
use tokio::net::UnixListener;
use tokio::task::JoinSet;

/// Connections at once: a few terminals and pages.
const MAX_CONNECTIONS: usize = 32;

#[derive(Debug)]
pub struct AdminSocket {
    listener: UnixListener,
    owner: u32,
}

impl AdminSocket {
    /// Replaces the socket of a killed process. A running one holds the HTTP port, so no second one gets this far.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let _ = fs::remove_file(path);
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        let owner = fs::metadata(path)?.uid();
        Ok(Self { listener, owner })
    }

    /// Serves until the future is dropped, which closes all connections.
    pub async fn serve(self, router: Router) {
        let mut connections = JoinSet::new();
        loop {
            let socket = tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((socket, _)) => socket,
                    Err(_) => continue,
                },
                _ = connections.join_next(), if !connections.is_empty() => continue,
            };
            let is_owner = socket.peer_cred().is_ok_and(|peer| peer.uid() == self.owner);
            if !is_owner || connections.len() >= MAX_CONNECTIONS {
                continue;
            }
            let service = TowerToHyperService::new(router.clone());
            let mut builder = http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(limits::HEADER_READ_TIMEOUT);
            connections.spawn(builder.serve_connection(TokioIo::new(socket), service));
        }
    }
}
