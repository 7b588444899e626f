//! The copies that this coordinator has ordered from one node. Pure.
//!
//! A cancellation deletes what has arrived. The plan drops a copy while its node or its source is away, so an order
//! outlasts both, and the node's session too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{ModelName, ModelRecord, NodeId, limits};
use pomona_decide::copy_sources::CopyWait;

/// Time for the planner to want a copy again after an interruption, even if a new leader has to be elected first.
const REPLAN_TIME: Duration = Duration::from_secs(20);
/// A cancellation may have been lost if its session ends within this time, which is longer than any line's silence.
const DELIVERY_TIME: Duration = Duration::from_secs(30);

/// Where a node can fetch a model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sources {
    /// The nodes that this coordinator can relay the weights from.
    pub(crate) holders: BTreeSet<NodeId>,
    /// The addresses of holders that the node can dial.
    pub(crate) direct: Vec<SocketAddr>,
}

/// What stands in the way of an ordered copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The model has arrived, was removed, or must not get there.
    Final,
    /// The node or all holders are away.
    Absence,
}

/// The origin of a request for a copy outside the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Requester {
    /// The owner of the node, whose copy runs on battery too.
    Owner,
    /// An operator, whose copy may leave the model's pools, as a pin does.
    Operator,
}

#[derive(Debug)]
pub(crate) struct Order {
    /// Kept for the cancellation, by when the catalogue may have lost the model.
    pub(crate) record: ModelRecord,
    pub(crate) sources: Sources,
    /// False once the node may need the order again.
    is_sent: bool,
    absent_since: Option<Instant>,
    /// Until then the order stays although the copy is not wanted.
    kept_until: Option<Instant>,
    /// Whether `model rm` has named the node meanwhile.
    is_withdrawn: bool,
    cancelled_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct OrderBook {
    /// Start of the session that has the orders.
    session: Option<Instant>,
    orders: BTreeMap<ModelName, Order>,
    /// The wanted copies that must not run now. Their orders stay, and so does what has arrived.
    pub(crate) waits: BTreeMap<ModelName, CopyWait>,
    /// The copies that were asked for outside the plan, and since when.
    pub(crate) requested: BTreeMap<(ModelName, Requester), Instant>,
}

impl OrderBook {
    pub(crate) fn open_order(&self, model: &ModelName) -> Option<&Order> {
        self.orders.get(model).filter(|order| order.cancelled_at.is_none())
    }

    /// Whether this coordinator may relay a model from a holder to the node.
    pub(crate) fn permits(&self, model: &ModelName, holder: NodeId) -> bool {
        !self.waits.contains_key(model)
            && self.open_order(model).is_none_or(|order| order.sources.holders.contains(&holder))
    }

    /// For each copy that is ordered or waits, whether it may run now.
    pub(crate) fn may_run(&self) -> BTreeMap<ModelName, bool> {
        let ordered = self.orders.keys().filter(|model| self.open_order(model).is_some());
        let waiting = self.waits.keys().map(|model| (model.clone(), false));
        ordered.map(|model| (model.clone(), true)).chain(waiting).collect()
    }

    /// Notes the copies that wait, and returns all wanted ones. Those have no sources.
    pub(crate) fn set_waits<'a>(
        &mut self,
        wanted: Vec<(&'a ModelRecord, Result<Sources, CopyWait>)>,
    ) -> Vec<(&'a ModelRecord, Sources)> {
        let waits = wanted
            .iter()
            .filter_map(|(record, sources)| Some((record.name.clone(), *sources.as_ref().err()?)));
        self.waits = waits.collect();
        wanted.into_iter().map(|(record, sources)| (record, sources.unwrap_or_default())).collect()
    }

    /// Ends a request, and the wait of an order that the plan does not want.
    pub(crate) fn withdraw(&mut self, model: &ModelName) {
        self.requested.retain(|(requested, _), _| requested != model);
        if let Some(order) = self.orders.get_mut(model) {
            order.is_withdrawn = true;
        }
    }

    /// Has a new session get all orders again. Returns false for a session that was replaced.
    pub(crate) fn follow_session(&mut self, began: Instant) -> bool {
        if self.session < Some(began) {
            self.session = Some(began);
            for order in self.orders.values_mut() {
                order.is_sent = false;
                if order.cancelled_at.take().is_none() {
                    order.kept_until = Some(began + REPLAN_TIME);
                }
            }
        }
        self.session == Some(began)
    }

    /// The messages that bring the node from its orders to the `wanted` ones.
    pub(crate) fn update(
        &mut self,
        wanted: Vec<(&ModelRecord, Sources)>,
        obstacle: impl Fn(&Order) -> Option<Obstacle>,
        now: Instant,
    ) -> Vec<CoordinatorMessage> {
        self.orders.retain(|_, order| order.cancelled_at.is_none_or(|at| now - at < DELIVERY_TIME));

        let mut messages = Vec::new();
        for order in self.orders.values_mut().filter(|order| order.cancelled_at.is_none()) {
            let is_kept = order.outlasts(obstacle(order), now);
            if !is_kept && wanted.iter().all(|(record, _)| record.name != order.record.name) {
                (order.cancelled_at, order.kept_until) = (Some(now), None);
                // An order without sources cancels the earlier one.
                messages
                    .push(CoordinatorMessage::Fetch { record: order.record.clone(), sources: Vec::new() });
            }
        }

        for (record, sources) in wanted.into_iter().filter(|(_, sources)| !sources.holders.is_empty()) {
            messages.extend(self.order(record, sources));
        }
        messages
    }

    fn order(&mut self, record: &ModelRecord, sources: Sources) -> Vec<CoordinatorMessage> {
        let before = self.open_order(&record.name);
        if before.is_some_and(|order| order.is_sent && order.sources == sources && order.record == *record) {
            return Vec::new();
        }

        let direct = CoordinatorMessage::Fetch { record: record.clone(), sources: sources.direct.clone() };
        let direct = (!sources.direct.is_empty()).then_some(direct);
        let order = Order {
            record: record.clone(),
            sources,
            is_sent: true,
            absent_since: None,
            kept_until: before.and_then(|order| order.kept_until),
            is_withdrawn: false,
            cancelled_at: None,
        };
        self.orders.insert(record.name.clone(), order);

        direct.into_iter().chain([CoordinatorMessage::Through(record.clone())]).collect()
    }
}

impl Order {
    /// Notes an obstacle, and returns whether the order stays even if the plan has dropped it.
    fn outlasts(&mut self, obstacle: Option<Obstacle>, now: Instant) -> bool {
        match obstacle {
            Some(Obstacle::Final) => self.kept_until = None,
            Some(Obstacle::Absence) => {
                let since = *self.absent_since.get_or_insert(now);
                self.kept_until = (now - since < limits::COPY_TIMEOUT).then_some(now + REPLAN_TIME);
            }
            // The repeated order ends the node's pause.
            None => self.is_sent &= self.absent_since.take().is_none(),
        }
        !self.is_withdrawn && self.kept_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests;
