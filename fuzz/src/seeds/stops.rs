//! Commands of stored state 20, which leave a model stopped on one of two nodes.

use pomona_common::{ClusterId, NodeId};
use pomona_decide::Command;

use super::model;

pub(super) fn commands() -> Vec<Command> {
    let [laptop, mini] = [7, 8].map(NodeId::from_bits);
    let now_s = 100;
    let admit = |id, name: &str| Command::AdmitNode { id, name: name.into(), now_s };
    vec![
        Command::Found(ClusterId::from_bits(1)),
        admit(laptop, "laptop"),
        admit(mini, "mini"),
        Command::AddModel(model()),
        Command::StopModel { model: model().name, node: None, now_s },
        Command::ResumeModel { model: model().name, node: Some(mini), now_s },
    ]
}
