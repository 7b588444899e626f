//! Finds machines of another version.

use pomona_admin::status::Status;

/// Machines of another version than the coordinator that answered; `None` if there are none.
pub(crate) fn others(status: &Status) -> Option<String> {
    let here = &status.version;
    let nodes = status.nodes.iter().filter_map(|node| {
        let version = node.version.as_ref().filter(|version| *version != here)?;
        Some(format!("{} ({version})", node.name))
    });
    let own = status.coordinators.iter().find(|one| one.this);
    let own = own.and_then(|own| own.stored_version);
    let coordinators = status.coordinators.iter();
    let coordinators = coordinators.filter(|one| one.stored_version.is_some() && one.stored_version != own);
    let coordinators = coordinators.map(|one| format!("coordinator {}", one.number));
    let others: Vec<String> = coordinators.chain(nodes).collect();
    let run = if others.len() == 1 { "runs" } else { "run" };
    (!others.is_empty()).then(|| {
        format!(
            "{} {run} another version than this coordinator ({here})",
            others.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use pomona_admin::coordinators::CoordinatorStatus;
    use pomona_admin::status::NodeStatus;

    use super::*;
    use crate::inspect::status::fixtures;

    #[test]
    fn machines_of_another_version_are_named() {
        let node = |name, version: Option<&str>| NodeStatus {
            version: version.map(str::to_owned),
            ..fixtures::node(name, &[])
        };
        let coordinator = |number, stored_version| CoordinatorStatus {
            number,
            this: number == 1,
            stored_version,
            ..CoordinatorStatus::default()
        };
        let status = |version, stored| Status {
            version: "0.2.0".into(),
            nodes: vec![
                node("mini-1", Some("0.2.0")),
                node("mini-2", Some(version)),
                node("away", None),
            ],
            coordinators: vec![
                coordinator(1, Some(13)),
                coordinator(2, Some(stored)),
                coordinator(3, None),
            ],
            ..Status::default()
        };
        assert_eq!(others(&status("0.2.0", 13)), None);
        let expected = "coordinator 2, mini-2 (0.1.0) run another version than this coordinator (0.2.0)";
        assert_eq!(others(&status("0.1.0", 12)).as_deref(), Some(expected));
    }
}
