//! Whether a node has too much to do, by what it reports.

use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::Thermal;
use pomona_common::unit::Reading;
use pomona_common::{MachineRole, ShedLevel, Watts};

use super::NodeSignals;
use pomona_common::machine::conditions::PRESSURE_HYSTERESIS;
use pomona_common::machine::conditions::PRESSURE_MAX;

/// A stressed node stays so until its power is below this share of its budget (hysteresis).
const COMFORT_CLEAR_SHARE: f32 = 0.95;

/// Steps below this percentage of their usual speed mean that the chip throttles: a Mac without a fan comes down to 75
/// % in stress tests (`tests/sim/macs.toml` has the source).
const THROTTLED_PERCENT: u32 = 80;
/// Percentage above which it no longer does.
const THROTTLED_CLEAR_PERCENT: u32 = 88;

/// Below this power budget, a screen and the person's own requests leave batch next to nothing.
pub(super) const LITTLE_COMFORT: Watts = Watts(10.0);

/// Separates the causes in a stored reason.
pub(super) const REASON_SEPARATOR: &str = ", ";

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Stress {
    /// Highest level that it justifies.
    pub(super) up_to: ShedLevel,
    /// Whether it will hardly be over in a minute, as heat often is.
    pub(super) lasts: bool,
    pub(super) frees_memory: bool,
    /// Highest level that it justifies at once.
    pub(super) sudden_to: ShedLevel,
    /// Everything that stresses it.
    pub(super) reason: String,
}

/// Limits of a node that its report does not contain.
#[derive(Debug, Clone)]
pub(super) struct Limits {
    pub(super) role: MachineRole,
    pub(super) comfort: Option<Watts>,
    /// Moving average of the power draw.
    pub(super) watts: Option<f32>,
    /// Whether its power budget is small, and batch can do without it.
    pub(super) is_needless: bool,
    /// Whether another node takes its batch work.
    pub(super) can_go: bool,
    /// Levels that its gates ask for, and why.
    pub(super) gates: Vec<(ShedLevel, String)>,
}

/// The previous verdict, for hysteresis.
#[derive(Debug, Clone, Copy)]
pub(super) struct PreviousVerdict {
    pub(super) stressed: bool,
    /// Whether memory was short.
    pub(super) short: bool,
}

pub(super) fn stress(signals: &NodeSignals, limits: Limits, before: PreviousVerdict) -> Option<Stress> {
    let mut reasons: Vec<(ShedLevel, String)> = Vec::new();
    let (mut frees_memory, mut sudden_to, mut lasts) = (false, ShedLevel::Normal, false);
    if let (Some(watts), Some(comfort)) = (limits.watts, limits.comfort.map(Watts::get)) {
        let limit = if before.stressed { comfort * COMFORT_CLEAR_SHARE } else { comfort };
        if watts > limit {
            let how = match signals.power {
                Reading::Scripted(_) => " (scripted)",
                _ => "",
            };
            let text = format!("{watts:.0} W{how}, over the power budget of {comfort:.0} W");
            reasons.push((ShedLevel::MoveRunning, text));
        }
    }
    if let Some(comfort) = limits.comfort.filter(|_| limits.is_needless) {
        lasts = true;
        let text = format!(
            "its power budget of {:.0} W leaves no room while it is in use, and other nodes have its models",
            comfort.get()
        );
        // Work that no other node takes goes on at its pace.
        let up_to = if limits.can_go { ShedLevel::MoveRunning } else { ShedLevel::Hold };
        reasons.push((up_to, text));
    }
    if let Some(thermal) = signals.thermal.filter(|thermal| *thermal >= Thermal::Serious) {
        sudden_to = ShedLevel::MoveRunning;
        reasons.push((ShedLevel::MoveRunning, format!("its thermal state is {thermal}")));
    }
    let limit = PRESSURE_MAX - if before.short { PRESSURE_HYSTERESIS } else { 0.0 };
    if let Some(pressure) = signals.pressure.filter(|pressure| *pressure > limit) {
        (frees_memory, sudden_to) = (true, ShedLevel::MoveRunning);
        reasons.push((ShedLevel::Unload, format!("memory pressure is {pressure:.0} %")));
    }
    if limits.role == MachineRole::Laptop && signals.supply == Some(Supply::Battery) {
        lasts = true;
        reasons.push((ShedLevel::MoveRunning, "it runs on battery".into()));
    }
    if signals.low_power == Some(true) {
        lasts = true;
        reasons.push((ShedLevel::MoveRunning, "it is in low-power mode".into()));
    }
    if let Some(percent) = slowed(signals, &limits, before) {
        let text = format!("its steps have slowed down to {percent} % of their usual speed");
        reasons.push((ShedLevel::MoveRunning, text));
    }
    if signals.occupied {
        // Batch next to a build is kept small; whether it is too much, watts say.
        reasons.push((ShedLevel::Tighten, "a build is running".into()));
    }
    if let Some(late) = &signals.late {
        reasons.push((ShedLevel::Tighten, late.clone()));
    }
    // Gates have waited already.
    let gates = limits.gates.iter().map(|(shed_level, _)| *shed_level).max();
    sudden_to = sudden_to.max(gates.unwrap_or_default());
    reasons.extend(limits.gates);
    let up_to = reasons.iter().map(|(shed_level, _)| *shed_level).max()?;
    let texts: Vec<String> = reasons.into_iter().map(|(_, text)| text).collect();
    Some(Stress { up_to, lasts, frees_memory, sudden_to, reason: texts.join(REASON_SEPARATOR) })
}

/// Percentage of their usual speed to which steps have slowed down, on a machine with a power budget. A chip throttles
/// long before macOS says more than *fair*; a build slows steps down as well, and is reported as such.
fn slowed(signals: &NodeSignals, limits: &Limits, before: PreviousVerdict) -> Option<u32> {
    let limit = if before.stressed { THROTTLED_CLEAR_PERCENT } else { THROTTLED_PERCENT };
    let percent = signals.speeds?.steps_percent.filter(|percent| *percent < limit);
    percent.filter(|_| limits.comfort.is_some() && !signals.occupied && signals.batch() > 0)
}
