//! Scores the nodes that can take a model. Scores are integers, so that the same inventory gives the same plan
//! everywhere.

use std::fmt;

use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::Thermal;
use pomona_common::{MachineRole, ModelRecord};

use crate::planner::Planning;
use crate::planner::site::Site;
use crate::records::placement::ModelPolicy;

/// Bonus if the model is already loaded there, since moving it costs a load.
const LOADED: i64 = 400;
/// Bonus if the weights are already on the node's disk.
const STORED: i64 = 500;
/// Bonus for a rack machine, where no user is disturbed.
const RACK: i64 = 200;
/// Bonus for a rented machine, whose rent is paid whether it works or not.
const RENT_IS_PAID: i64 = 150;
/// Maximum bonus for free memory. The bonus is proportional to the share of memory left free after the load.
const HEADROOM: i64 = 300;
/// Penalty for each joule per token, counted up to four joules.
const JOULE: i64 = -50;
const THERMAL_POINTS: [(Thermal, i64); 3] =
    [(Thermal::Fair, -100), (Thermal::Serious, -300), (Thermal::Critical, -600)];
/// Penalty for running on battery.
const ON_BATTERY: i64 = -300;
/// Penalty for low power mode.
const LOW_POWER: i64 = -150;
/// Penalty while the machine's user keeps it busy.
const OCCUPIED: i64 = -150;
/// Penalty for each other model on the node.
const CROWDED: i64 = -25;
/// Penalty if the policy spreads replicas over machine roles, and this role already has one.
const SAME_POOL: i64 = -400;

/// A total score, with its non-zero terms and their labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Score {
    pub points: i64,
    pub parts: Vec<(&'static str, i64)>,
}

impl Score {
    fn add(&mut self, what: &'static str, points: i64) {
        if points != 0 {
            self.points += points;
            self.parts.push((what, points));
        }
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} points", self.points)?;
        for (i, (what, points)) in self.parts.iter().enumerate() {
            let before = if i == 0 { ": " } else { ", " };
            write!(f, "{before}{what} {points:+}")?;
        }
        Ok(())
    }
}

impl Planning<'_> {
    /// Scores a node for a model, given the model's replicas on all other nodes.
    pub(super) fn score(&self, site: &Site<'_>, model: &ModelRecord, policy: &ModelPolicy) -> Score {
        let node = site.node;
        let mut score = Score::default();
        score.add("loaded", LOADED * i64::from(node.loaded.contains(&model.name)));
        score.add("stored", STORED * i64::from(site.stored(model).is_some()));
        let role = site.record.role;
        score.add("rack", RACK * i64::from(role == MachineRole::Rack));
        score.add("rent is paid", RENT_IS_PAID * i64::from(role == MachineRole::Rented));
        if let (Some(room), Some(total)) = (site.room(), node.memory_total) {
            let mine = if site.holds.contains(&model.name) { 0 } else { site.need(model) };
            let left = room.saturating_sub(mine);
            let share = u128::from(left) * HEADROOM.unsigned_abs() as u128 / u128::from(total.max(1));
            score.add("headroom", i64::try_from(share).unwrap_or(0));
        }
        if let Some(joules) = node.joules_per_token {
            score.add("energy", (joules.clamp(0.0, 4.0) * JOULE as f32) as i64);
        }
        let warm = THERMAL_POINTS.iter().find(|(state, _)| node.thermal == Some(*state));
        score.add("heat", warm.map_or(0, |(_, points)| *points));
        score.add("battery", ON_BATTERY * i64::from(node.supply == Some(Supply::Battery)));
        score.add("saves power", LOW_POWER * i64::from(node.low_power == Some(true)));
        score.add("a person's work", OCCUPIED * i64::from(node.occupied));
        let others = site.holds.len() - usize::from(site.holds.contains(&model.name));
        score.add("other models", CROWDED * i64::try_from(others).unwrap_or(0));
        let is_same_kind = |other: &Site<'_>| other.id != site.id && other.record.role == role;
        let same = policy.spread && self.holders(&model.name).any(is_same_kind);
        score.add("same kind of machine", SAME_POOL * i64::from(same));
        score
    }
}
