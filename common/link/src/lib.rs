//! QUIC between coordinators and nodes: mutual TLS 1.3 under a certificate authority of the
//! cluster's own, sessions, and streams of frames. The one crate that touches quinn and rustls.
//!
//! **Joining.** A token has a secret and the print of the authority's key. `pomona join` proves the secret and the
//! machine's new key in a TLS session with that authority. The proofs cover the session's exporter, so they cannot be
//! relayed. The certificate is handed out once `ConsumeToken` is committed: one token admits one machine. It may ask
//! again with the same key.
//!
//! **Renewal.** A node that slept past its certificate shows the old one and signs the TLS exporter, however long
//! after the end. A majority has to agree.
//!
//! **Coordinators** get the authority's key sealed for the holder of their token in that TLS session. It is in no log
//! and no snapshot. They issue their own certificates at every start, so a cluster that was off for long forms again.
//!
//! **Silence.** A session judges by its round trip how long silence may last, and tells the peer when it ends. So
//! both ends notice a line that is cut in one direction. QUIC's own limit is the longest one.
//!
//! **Versions.** The handshake names the newest version that both ends know, and refuses one that is too old.
#![forbid(unsafe_code)]

mod authority;
pub mod blobs;
mod close_code;
mod contacts;
pub mod coordinator_credentials;
mod custody;
mod dial;
pub mod dial_back;
mod dialler;
mod endpoint;
mod error;
mod farewell;
mod files;
mod forward;
mod given;
pub mod https;
mod identity;
pub mod join;
#[cfg(test)]
mod matrix;
mod membership;
mod names;
#[cfg(test)]
mod one_way;
mod pace;
mod paths;
mod public_key;
mod purpose;
mod queue_limit;
pub mod referral;
pub mod renew;
mod reply_address;
mod reset;
mod role;
mod send_probe;
mod session;
mod timers;
mod tls;
mod token;
mod unauthenticated;
mod window;

pub use authority::{Authority, CERTIFICATE_LIFE};
pub use close_code::CloseCode;
pub use contacts::{Contacts, Source};
pub use coordinator_credentials::CoordinatorCredentials;
pub use dialler::Dialler;
pub use endpoint::{Accepted, Endpoint, Incoming};
pub use error::{CLOCKS_DIFFER, LinkError};
pub use forward::{Forwarding, splice_kv};
pub use given::GivenAddresses;
pub use identity::{Identity, Peer, Standing};
pub use join::{Joining, Proofs};
pub use membership::Membership;
pub use names::resolve;
pub use pace::TransferThrottle;
pub use paths::{FasterPath, Paths};
pub use purpose::Purpose;
pub use renew::Renewing;
pub use reset::ResetKey;
pub use role::Role;
pub use send_probe::{SendError, any_port_toward, attached_networks, own_addresses, probe_send};
pub use session::{FrameReceiver, FrameSender, Session};
pub use tls::provider as crypto_provider;
pub use token::JoinToken;
