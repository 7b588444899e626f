//! Finds the node that a user names, by the coordinators' rule.

use anyhow::bail;
use pomona_admin::status::NodeStatus;
use pomona_admin::unknown_name;
use pomona_decide::names_node;

/// The one node with this name, or with an id that begins so.
pub(crate) fn find_node<'a>(nodes: &'a [NodeStatus], text: &str) -> anyhow::Result<&'a NodeStatus> {
    let mut named = nodes.iter().filter(|node| names_node(text, node.id, &node.name));
    match (named.next(), named.next()) {
        (Some(node), None) => Ok(node),
        (Some(_), Some(_)) => bail!("`{text}` matches several nodes: give the id that `pomona nodes` shows"),
        (None, _) => bail!(unknown_name("node", text, nodes.iter().map(|node| &node.name))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, id_start: u32) -> NodeStatus {
        let id = pomona_common::NodeId::from_bits(u128::from(id_start) << 96);
        let node = json!({
            "id": id, "name": name, "role": "rack", "joined_s": 1, "approved": true,
            "connected": true, "kills_s": [], "availability": "Open", "presence": "here",
        });
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn a_node_is_found_by_its_name_or_a_unique_id_prefix_of_four_characters() {
        let nodes = [node("studio", 0xabcd_1000), node("mini", 0xabcd_2000), node("m4", 0x1234_0000)];
        for (text, name) in [("studio", "studio"), ("m4", "m4"), ("1234", "m4"), ("abcd2", "mini")] {
            assert_eq!(find_node(&nodes, text).unwrap().name, name, "{text}");
        }
        for (text, why) in [("1", "no node is named"), ("123", "no node is named"), ("abcd", "several")] {
            let error = find_node(&nodes, text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
