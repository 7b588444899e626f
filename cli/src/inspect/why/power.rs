//! A machine's watts beside its power budget.

use pomona_admin::status::NodeStatus;
use pomona_common::Watts;

/// Whether the budget applies, and is exceeded.
pub(super) fn is_over_budget(node: &NodeStatus) -> bool {
    let exceeds = |(watts, budget): (f32, Watts)| watts > budget.get();
    !is_unattended(node) && watts(node).zip(node.comfort_watts).is_some_and(exceeds)
}

/// `agent_pace` is the percent of the time that agents get, while they are paced.
pub(super) fn lines(node: &NodeStatus, agent_pace: Option<u32>) -> Vec<String> {
    let pace_line = agent_pace.map(|percent| {
        format!("Agents are paced for that budget: they get {percent} % of the time (`node.pace_agents`).")
    });
    budget_line(node, agent_pace.is_some()).into_iter().chain(pace_line).collect()
}

fn budget_line(node: &NodeStatus, paces_agents: bool) -> Option<String> {
    let watts = watts(node)?;
    Some(match node.comfort_watts.map(Watts::get) {
        // A node that started away from its cluster has not been told its budget.
        None if !node.connected => format!("It draws {watts:.0} W."),
        None => format!("It draws {watts:.0} W, and has no power budget."),
        Some(budget) if is_unattended(node) => {
            let limit = if paces_agents { "no limit except for agents" } else { "no limit" };
            format!(
                "It draws {watts:.0} W. It is unattended, so it has {limit}; in use, its power budget is {budget:.0} W."
            )
        }
        Some(budget) if watts > budget => {
            format!("It draws {watts:.0} W, over its power budget of {budget:.0} W.")
        }
        Some(budget) => format!("It draws {watts:.0} W, within its power budget of {budget:.0} W."),
    })
}

fn watts(node: &NodeStatus) -> Option<f32> {
    Some(node.report.as_ref()?.machine.power.value()?.get())
}

fn is_unattended(node: &NodeStatus) -> bool {
    node.report.as_ref().is_some_and(|report| report.machine.conditions.activity.is_unattended())
}
