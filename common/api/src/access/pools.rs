//! The headers with which a request keeps to some kinds of machine, or to some nodes.

use axum::http::HeaderMap;
use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, Hints, MachineRole, NodeId, Pools, limits};

/// The kinds that both the key and the header allow.
pub(crate) fn narrowed(of_key: Pools, headers: &HeaderMap) -> Result<Pools, Failure> {
    let Some(header) = headers.get(Pools::HEADER).filter(|header| *header != "any") else {
        return Ok(of_key);
    };
    let invalid = |why: String| Failure::invalid(Pools::HEADER, InvalidCode::InvalidValue, why);
    let names = String::from_utf8_lossy(header.as_bytes());
    let roles: Result<Vec<MachineRole>, _> = names.split(',').map(|name| name.trim().parse()).collect();
    let mut roles = roles.map_err(|unknown| invalid(unknown.to_string()))?;
    roles.retain(|role| of_key.allow(*role));
    if roles.is_empty() {
        return Err(invalid(format!("this API key is limited to these pools: {of_key}")));
    }
    Ok(Pools::only(roles))
}

/// The only nodes that may answer; empty without the header.
pub(crate) fn named_nodes(headers: &HeaderMap) -> Result<Vec<NodeId>, Failure> {
    let Some(header) = headers.get(Hints::NODES_HEADER) else {
        return Ok(Vec::new());
    };

    let ids = String::from_utf8_lossy(header.as_bytes());
    let nodes: Option<Vec<NodeId>> = ids.split(',').map(|id| id.trim().parse().ok()).collect();
    nodes.filter(|nodes| nodes.len() <= limits::NODES).ok_or_else(|| {
        let why = "must be whole ids of nodes with commas between them, as `pomona --json nodes` prints them";
        Failure::invalid(Hints::NODES_HEADER, InvalidCode::InvalidValue, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_header_cannot_widen_key_scope() {
        for (header, expected) in [
            ("any", Some("laptop, rack")),
            ("rack, rented", Some("rack")),
            ("rented", None),
            ("mini", None),
            ("", None),
        ] {
            let headers = HeaderMap::from_iter([(Pools::HEADER.parse().unwrap(), header.parse().unwrap())]);
            let pools = narrowed(Pools::only([MachineRole::Laptop, MachineRole::Rack]), &headers);
            assert_eq!(pools.ok().map(|pools| pools.to_string()).as_deref(), expected, "{header}");
        }
    }

    #[test]
    fn nodes_header_takes_only_ids() {
        let ids = [1, 2].map(NodeId::from_bits);
        let parse = |header: &str| {
            let header = (Hints::NODES_HEADER.parse().unwrap(), header.parse().unwrap());
            named_nodes(&HeaderMap::from_iter([header])).ok()
        };

        assert_eq!(parse(&format!("{}, {}", ids[0], ids[1])), Some(ids.into()));
        assert_eq!(["", "mini"].map(parse), [None, None]);
        assert_eq!(named_nodes(&HeaderMap::new()), Ok(Vec::new()));
    }
}
