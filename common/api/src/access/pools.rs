//! The header with which a request keeps to some kinds of machine.

use axum::http::HeaderMap;
use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, MachineRole, Pools};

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
}
