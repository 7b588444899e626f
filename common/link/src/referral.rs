//! A node's refusal of a removed coordinator names the coordinators that the node follows. A node's word stops no
//! coordinator, so the refused one asks those itself.

use std::net::SocketAddr;

use pomona_common::limits;

use crate::close_code::CloseCode;
use crate::session::Session;

/// Closes a node's session with a removed coordinator.
pub fn refuse(session: &Session, followed: &[(u64, SocketAddr)]) {
    session.close_with(CloseCode::RemovedCoordinator, &encode(followed));
}

/// The coordinators that a node has named in its refusal; none after any other end of the session.
pub fn named_in(session: &Session) -> Vec<(u64, SocketAddr)> {
    decode(&session.close_detail(CloseCode::RemovedCoordinator).unwrap_or_default())
}

fn encode(coordinators: &[(u64, SocketAddr)]) -> String {
    let named = coordinators.iter().map(|(number, address)| format!(" {number}@{address}"));
    format!("this node follows{}", named.collect::<String>())
}

fn decode(detail: &str) -> Vec<(u64, SocketAddr)> {
    let coordinator = |word: &str| {
        let (number, address) = word.split_once('@')?;
        Some((number.parse().ok()?, address.parse().ok()?))
    };
    detail.split(' ').filter_map(coordinator).take(limits::COORDINATORS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_a_bounded_number_of_coordinators() {
        let named = [(2, "192.0.2.7:7712".parse().unwrap()), (14, "[2001:db8::1]:9".parse().unwrap())];
        assert_eq!(decode(&encode(&named)), named);
        assert_eq!(decode(&encode(&named.repeat(20))).len(), limits::COORDINATORS);
        assert!(decode("ask 2@nowhere @ x@192.0.2.7:1").is_empty());
    }
}
