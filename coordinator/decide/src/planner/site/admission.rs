//! Checks whether a node is allowed to take a model, and has the disk for it.

use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{MachineRole, ModelRecord};
use pomona_routing::{Drawback, Purpose};

use super::Site;
use crate::copy_sources::CopyWait;
use crate::planner::order::{Claim, Reason, Want};
use crate::planner::rejection::Rejected;
use crate::records::placement::Availability;

/// Disk space that always stays free: the system swaps there, and a Mac with a full disk stops working.
pub(crate) const RESERVE_DISK_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Extra disk space that an automatic copy must leave free, as a multiple of the model's size and capped by
/// `MAX_DEMAND_RESERVE_BYTES`. Automatic copies are never deleted automatically, and the space is needed for downloads
/// and for saving models from departing nodes.
const DEMAND_RESERVE_MODELS: u64 = 4;
const MAX_DEMAND_RESERVE_BYTES: u64 = 40 * 1024 * 1024 * 1024;

impl Site<'_> {
    /// Checks that the node could take a wanted model once the `victims` are unloaded: it is allowed, it fits, and other
    /// models keep enough context.
    pub(in crate::planner) fn admits(
        &self,
        want: &Want<'_>,
        victims: &[&ModelRecord],
    ) -> Result<(), Rejected> {
        let model = want.model;
        let is_copy = self.needs_automatic_copy(want) || want.reason == Reason::JobShare;
        self.may_take(want, is_copy)?;
        if is_copy {
            let reserve = model.disk_bytes().saturating_mul(DEMAND_RESERVE_MODELS);
            self.fits_on_disk(model, reserve.min(MAX_DEMAND_RESERVE_BYTES))?;
            self.fits(model, victims)?;
            let crowds = self.serves_demand(victims) && self.shortens_context(model, victims);
            return if crowds { Err(Rejected::CrowdsContext) } else { Ok(()) };
        }

        let is_asked_for = want.is_in_demand || matches!(want.reason, Reason::Requested | Reason::OnlyForJob);
        let may_compress = is_asked_for && self.may_compress() && self.unplaced.contains(&model.name);
        match self.fits(model, victims) {
            Err(Rejected::Pressure(_) | Rejected::NoMemoryNow { .. }) if may_compress => Ok(()),
            Ok(()) if !is_asked_for && !self.is_for_policy(want) && self.shortens_context(model, victims) => {
                Err(Rejected::ShortensContext)
            }
            fit => fit,
        }
    }

    /// Whether a pin or a count asks for the replica. An owner's copy loads as without a policy.
    fn is_for_policy(&self, want: &Want<'_>) -> bool {
        let is_owners = want.reason == Reason::Stored && self.is_owners_copy(want.model, &want.policy);
        want.policy.copies_to(self.id) && !is_owners
    }

    /// Whether the node would fetch a wanted model's weights although no policy asks for that.
    pub(in crate::planner) fn needs_automatic_copy(&self, want: &Want<'_>) -> bool {
        want.claim > Claim::Stored && !want.policy.copies_to(self.id) && self.stored(want.model).is_none()
    }

    /// Checks that the node could store a model's weights on disk. `reserved` is the disk space, in bytes, already set
    /// aside for other copies that the plan does not list.
    pub(crate) fn could_store(&self, model: &ModelRecord, reserved: u64) -> Result<(), Rejected> {
        if !self.record.approved {
            return Err(Rejected::Unapproved);
        }
        if self.is_barred_from(model) {
            return Err(Rejected::Private);
        }
        // A policy may exclude rented machines in order to keep the weights off them, so it applies to storage too.
        let role = self.record.role;
        let policy = self.state.placement.policy(&model.name);
        if role == MachineRole::Rented && !policy.is_in_pool(role) && !policy.pins.contains(&self.id) {
            return Err(Rejected::OtherPool(role));
        }
        self.may_receive(model)?;
        if self.stored(model).is_some() {
            return Err(Rejected::OtherContents);
        }
        if self.node.lacks_folder {
            return Err(Rejected::NoFolder);
        }
        match self.availability {
            // The plan has already counted the disk space of an assigned model.
            _ if self.holds.contains(&model.name) => Ok(()),
            Availability::Open => self.fits_on_disk(model, reserved),
            Availability::Cordoned => Err(Rejected::Cordoned),
            Availability::Draining { .. } => Err(Rejected::Draining),
        }
    }

    /// Checks all conditions for a new replica on this node, except that it fits in memory.
    fn may_take(&self, want: &Want<'_>, is_copy: bool) -> Result<(), Rejected> {
        let Want { model, ref policy, .. } = *want;
        let pinned = policy.pins.contains(&self.id);
        // A laptop answers with its old version while the update waits for mains, but stands for no counted replica.
        let keeps_old_version = self.is_outdated(model)
            && self.node.spares_battery(self.record.role)
            && (pinned || !self.is_for_policy(want));
        match self.may_hold(model) {
            Err(Rejected::OtherContents) if keeps_old_version => {}
            outcome => outcome?,
        }
        if !is_copy && !policy.copies_to(self.id) && self.stored(model).is_none() {
            // The default policy, `Everywhere`, loads a model only where it is already stored.
            return Err(Rejected::NotCopied);
        }
        if self.availability == Availability::Cordoned {
            return Err(Rejected::Cordoned);
        }
        if self.quarantines(&model.name) && !self.unplaced.contains(&model.name) {
            return Err(Rejected::Quarantined);
        }
        if !policy.is_in_pool(self.record.role) && !pinned {
            return Err(Rejected::OtherPool(self.record.role));
        }

        let mut drawbacks = self.drawbacks(&model.name);
        if pinned || self.is_taken_back(model) {
            drawbacks = drawbacks.without(Drawback::Relocating);
        }
        if let Some(drawback) = drawbacks.bar(Purpose::NewReplica) {
            return Err(Rejected::for_drawback(drawback, self.lease_ends));
        }
        if !pinned && self.stored(model).is_none() {
            self.may_copy_now(model).map_err(Rejected::CopyWaits)?;
        }
        self.fits_on_disk(model, 0)
    }

    /// Checks that the node may hold a model at all. A replica that fails this check is unloaded at once.
    pub(crate) fn may_hold(&self, model: &ModelRecord) -> Result<(), Rejected> {
        if !self.record.approved {
            return Err(Rejected::Unapproved);
        }
        if self.node.lacks_engine && !model.digests.is_adopted() {
            return Err(Rejected::NoEngine);
        }
        if self.node.computes_wrongly && !model.digests.is_adopted() {
            return Err(Rejected::ComputesWrongly);
        }
        if self.node.has_adopted_engine && !model.digests.is_adopted() {
            return Err(Rejected::AdoptedEngine);
        }
        if self.is_barred_from(model) {
            return Err(Rejected::Private);
        }
        self.may_receive(model)?;
        match self.stored(model) {
            Some(own) if own.digests == model.digests => Ok(()),
            Some(_) => Err(Rejected::OtherContents),
            None if self.node.lacks_folder => Err(Rejected::NoFolder),
            // A model that was deleted from this node is copied back only if its policy has a pin or a replica count.
            None if self.node.removed.contains(&model.name)
                && self.offered.contains_key(model.digests.weights.as_str())
                && !self.state.placement.policy(&model.name).copies_to(self.id) =>
            {
                Err(Rejected::NotCopied)
            }
            None => match self.offered.get(model.digests.weights.as_str()).map(|offer| offer.is_shared) {
                // Another node stores the weights, and lets this node copy them.
                Some(true) => Ok(()),
                Some(false) => Err(Rejected::Withheld),
                None => Err(Rejected::NotStored),
            },
        }
    }

    /// Whether a model that was moved off this node because of low memory may be placed here again: no other node can
    /// take the model, and the memory shortage is over.
    fn is_taken_back(&self, model: &ModelRecord) -> bool {
        self.unplaced.contains(&model.name)
            && self.state.gates.stage(self.id, &(Gate::Residency, None)) == Stage::Clear
    }

    /// Checks that an automatic copy would begin. One that waits would hold memory, and stand for a replica elsewhere.
    pub(super) fn may_copy_now(&self, model: &ModelRecord) -> Result<(), CopyWait> {
        if self.node.spares_battery(self.record.role) {
            return Err(CopyWait::OnBattery);
        }
        let offer = self.offered.get(model.digests.weights.as_str());
        if offer.is_some_and(|offer| offer.reaches(self.node)) {
            Ok(())
        } else {
            Err(CopyWait::SourceOnBattery)
        }
    }

    /// Checks that the model's weights fit on the node's disk, leaving `reserved` more bytes free. Always succeeds if
    /// the node already stores the model.
    fn fits_on_disk(&self, model: &ModelRecord, reserved: u64) -> Result<(), Rejected> {
        let free = self.node.disk_free.filter(|_| self.stored(model).is_none());
        let taken = RESERVE_DISK_BYTES.saturating_add(self.fetching).saturating_add(reserved);
        let room = free.map(|free| free.saturating_sub(taken));
        match room {
            Some(room) if model.disk_bytes() > room => {
                Err(Rejected::NoDisk { need: model.disk_bytes(), room })
            }
            _ => Ok(()),
        }
    }
}
