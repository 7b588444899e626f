//! Which nodes a request may go to by the list of its class and the pools of its key, and in which order.

use std::borrow::Cow;

use pomona_common::{Audience, Class, Fallback, MachineRole, ModelName, NodeId, Pools, Request};

use crate::state::{ClusterState, NodeRecord};

/// The parts of a request that decide which nodes may answer it.
#[derive(Debug, Clone, Copy)]
pub struct RequestScope<'a> {
    pub class: Class,
    pub model: &'a ModelName,
    pub pools: &'a Pools,
    /// The node on the client's machine.
    pub origin: Option<NodeId>,
    pub excluded: &'a [NodeId],
    /// Empty for all.
    pub only_nodes: &'a [NodeId],
}

impl<'a> RequestScope<'a> {
    pub fn of(request: &'a Request) -> Self {
        let Request { class, model, pools, hints, .. } = request;
        Self {
            class: *class,
            model,
            pools,
            origin: hints.origin,
            excluded: &hints.excluded,
            only_nodes: &hints.only_nodes,
        }
    }

    /// Returns the scope of batch work that has not failed anywhere.
    pub fn of_batch(model: &'a ModelName, pools: &'a Pools, origin: Option<NodeId>) -> Self {
        Self { class: Class::Batch, model, pools, origin, excluded: &[], only_nodes: &[] }
    }
}

impl ClusterState {
    /// A node's position in the request's fallback list; `None` if the node must not answer the request. Every rule
    /// asks this one. A rule that explains an owner's refusal passes [`Audience::Team`], to learn what would be without it.
    pub fn rank_for(&self, scope: RequestScope<'_>, node: NodeId, audience: Audience) -> Option<usize> {
        let is_named = scope.only_nodes.is_empty() || scope.only_nodes.contains(&node);
        if !audience.includes(scope.origin) || scope.excluded.contains(&node) || !is_named {
            return None;
        }
        self.rank(&self.fallback(scope.class), (scope.model, scope.pools), node)
    }

    /// Whether a node is rented, and a class's list names rented Macs directly after the rack.
    pub(crate) fn follows_rack(&self, class: Class, node: NodeId) -> bool {
        if self.nodes.get(&node).is_none_or(|record| record.role != MachineRole::Rented) {
            return false;
        }

        let list = self.fallback(class);
        list.rank(MachineRole::Rack).is_some_and(|rack| list.rank(MachineRole::Rented) == Some(rack + 1))
    }

    /// The pools of an editor's request whose own Mac stores the model. Under the built-in list its code goes to no
    /// rented Mac; an operator's own list, named nodes, or a key that allows only rented Macs, hold as they are.
    pub fn pools_of_local_editor(&self, request: &Request, own: NodeId) -> Pools {
        let is_rented = |record: &NodeRecord| record.role == MachineRole::Rented;
        let own_roles =
            [MachineRole::Laptop, MachineRole::Rack].into_iter().filter(|role| request.pools.allow(*role));
        let applies = self.nodes.values().any(is_rented)
            && request.hints.only_nodes.is_empty()
            && !self.nodes.get(&own).is_none_or(is_rented)
            && *self.fallback(request.class) == Fallback::of(request.class)
            && own_roles.clone().next().is_some();
        if applies { Pools::only(own_roles) } else { request.pools.clone() }
    }

    /// The list of a class that is in force.
    pub fn fallback(&self, class: Class) -> Cow<'_, Fallback> {
        Fallback::in_force(self.fallbacks.current(), class)
    }

    /// Whether a node may answer a key's requests for a model. Rented machines get none for private models; nodes not
    /// known here yet get only those that may go anywhere.
    pub fn reaches(&self, model: &ModelName, pools: &Pools, node: NodeId) -> bool {
        let is_private = self.clouds.is_private(model);
        match self.nodes.get(&node) {
            Some(record) => pools.allow(record.role) && !(is_private && record.role == MachineRole::Rented),
            None => pools.is_any() && !is_private,
        }
    }

    /// A node's position in a list; `None` where it must not be asked. Nodes not known here yet come last, if the list
    /// names every kind of machine.
    fn rank(&self, list: &Fallback, (model, pools): (&ModelName, &Pools), node: NodeId) -> Option<usize> {
        if !self.reaches(model, pools, node) {
            return None;
        }
        let names_all = || MachineRole::ALL.iter().all(|role| list.rank(*role).is_some());
        match self.nodes.get(&node) {
            Some(record) => list.rank(record.role),
            None => names_all().then_some(list.0.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::Fallbacks;

    use super::*;
    use crate::records::sets::Revision;

    #[test]
    fn a_local_editor_avoids_rented_macs_unless_an_operator_says_otherwise() {
        let mut state = ClusterState::default();
        let [laptop, rack, rented] = [1, 2, 3].map(NodeId::from_bits);
        for (node, role) in [laptop, rack, rented].into_iter().zip(MachineRole::ALL) {
            state.nodes.insert(node, NodeRecord { role, ..NodeRecord::default() });
        }
        let allows = |state: &ClusterState, pools, own| {
            let request = Request { pools, ..Request::new("org/a".parse().unwrap()) };
            MachineRole::ALL.map(|role| state.pools_of_local_editor(&request, own).allow(role))
        };
        assert_eq!(allows(&state, Pools::default(), laptop), [true, true, false]);
        assert_eq!(allows(&state, Pools::default(), rented), [true; 3]);
        assert_eq!(allows(&state, Pools::only([MachineRole::Rented]), laptop), [false, false, true]);

        let mut set = Fallbacks { version: 1, ..Fallbacks::default() };
        set.set(Class::Interactive, "local, rack, rented".parse().unwrap());
        state.fallbacks.add(&Revision { set, by: String::new(), at_s: 1 });
        assert_eq!(allows(&state, Pools::default(), laptop), [true; 3]);
    }

    #[test]
    fn fallback_list_and_key_scope_both_restrict_targets() -> Result<(), String> {
        let mut state = ClusterState::default();
        let [laptop, rack, rented, unknown] = [1, 2, 3, 4].map(NodeId::from_bits);
        for (node, role) in [laptop, rack, rented].into_iter().zip(MachineRole::ALL) {
            let record = NodeRecord { role, ..NodeRecord::default() };
            state.nodes.insert(node, record);
        }
        let model: ModelName = "org/a".parse().map_err(|error| format!("{error}"))?;
        let ranks = |state: &ClusterState, pools: &Pools| {
            let list = state.fallback(Class::Batch);
            [laptop, rack, rented, unknown].map(|node| state.rank(&list, (&model, pools), node))
        };
        let any = Pools::default();
        assert_eq!(ranks(&state, &any), [Some(2), Some(0), Some(1), Some(5)]);
        let private = Pools::only([MachineRole::Laptop, MachineRole::Rack]);
        assert_eq!(ranks(&state, &private), [Some(2), Some(0), None, None]);
        state.clouds.private.insert(model.clone());
        assert_eq!(ranks(&state, &any), [Some(2), Some(0), None, None]);
        let only_rented = Pools::only([MachineRole::Rented]);
        assert_eq!(ranks(&state, &only_rented), [None; 4]);
        state.clouds.private.clear();
        let mut set = Fallbacks { version: 1, ..Fallbacks::default() };
        set.set(Class::Batch, "rented, rack".parse()?);
        let made = Revision { set, by: String::new(), at_s: 1 };
        state.fallbacks.add(&made);
        assert_eq!(ranks(&state, &any), [None, Some(1), Some(0), None]);
        assert_eq!(ranks(&state, &private), [None, Some(1), None, None]);
        Ok(())
    }

    #[test]
    fn a_node_answers_neither_against_its_owner_nor_after_its_exclusion()
    -> Result<(), pomona_common::id::IdError> {
        let (state, node) = (ClusterState::default(), NodeId::from_bits(1));
        let mut request = Request { class: Class::Batch, ..Request::new("m".parse()?) };
        let may_answer = |request: &Request| {
            [Audience::Team, Audience::Owner(node)]
                .map(|audience| state.rank_for(RequestScope::of(request), node, audience).is_some())
        };

        assert_eq!(may_answer(&request), [true, false]);
        request.hints.origin = Some(node);
        assert_eq!(may_answer(&request), [true, true]);
        request.hints.only_nodes.push(NodeId::from_bits(2));
        assert_eq!(may_answer(&request), [false, false]);
        request.hints.only_nodes.push(node);
        assert_eq!(may_answer(&request), [true, true]);
        request.hints.excluded.push(node);
        assert_eq!(may_answer(&request), [false, false]);
        Ok(())
    }
}
