//! Stateless resets (RFC 9000, 10.3) across restarts. With the same keys as before, a restarted process ends its former
//! sessions at their next packet. Without them its peers wait out the silence, ten seconds on a WAN.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;

use crate::error::LinkError;

const LABEL: &str = "pomona stateless reset 1";

/// The secret from which a port derives its connection ids and reset tokens.
pub struct ResetKey(hmac::Key);

impl ResetKey {
    /// Derives it from a lasting secret. `owner` tells apart the ports that share that secret.
    pub(crate) fn derive(secret: &str, owner: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let derived = hmac::sign(&secret, format!("{LABEL} {owner}").as_bytes());
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    fn into_config(self) -> quinn::EndpointConfig {
        // quinn drops packets whose connection id it cannot have issued, so this key has to last too.
        let tag = hmac::sign(&self.0, b"connection ids");
        let id_key = u64::from_le_bytes(tag.as_ref().first_chunk().copied().unwrap_or_default());
        let mut config = quinn::EndpointConfig::new(Arc::new(self.0));
        config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(id_key)));
        config
    }
}

/// Opens a port that accepts connections; without a key, its resets work only while this process runs.
pub(crate) fn server_socket(
    address: SocketAddr,
    config: quinn::ServerConfig,
    key: Option<ResetKey>,
) -> Result<quinn::Endpoint, LinkError> {
    let endpoint = key.map_or_default(ResetKey::into_config);
    UdpSocket::bind(address)
        .and_then(|socket| {
            quinn::Endpoint::new(endpoint, Some(config), socket, Arc::new(crate::timers::AlignedRuntime))
        })
        .map_err(|source| LinkError::Bind { address, source })
}
