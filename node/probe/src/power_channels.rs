//! Tells measurements from placeholders among macmon's values.
//!
//! macmon gives 0 for a channel that it does not know, and for one whose counter is frozen, as those of CPU and DRAM are
//! on macOS 27 (macmon#66, #76). So a zero counts only where it is plausible.

use pomona_common::machine::conditions::Rail;
use pomona_common::unit::{Percent, Watts};

/// A GPU that draws more was busy for some of the time.
const IDLE_GPU_WATTS: f32 = 0.5;

/// One sample, as macmon gives it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) system_watts: f32,
    pub(crate) cpu_watts: f32,
    pub(crate) gpu_watts: f32,
    pub(crate) ane_watts: f32,
    pub(crate) dram_watts: f32,
    /// Share of the time in which the GPU was busy, from 0 to 1.
    pub(crate) gpu_load: f32,
}

/// The measured part of a sample.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Power {
    /// The whole system where the machine has that sensor, else the chip.
    pub(crate) total: Option<Watts>,
    pub(crate) rails: Vec<Rail>,
    pub(crate) gpu_load: Option<Percent>,
}

/// Remembers which of the GPU's channels exist: an idle GPU and a missing channel both give 0.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    has_gpu_watts: bool,
    has_gpu_load: bool,
}

impl Channels {
    pub(crate) fn read(&mut self, sample: Sample) -> Power {
        // CPU and DRAM always draw power. Nothing tells an idle neural engine from its frozen channel.
        let [system, cpu, ane, dram] =
            [sample.system_watts, sample.cpu_watts, sample.ane_watts, sample.dram_watts].map(positive);
        let (gpu, gpu_load) = self.gpu(sample);

        // A sum without CPU or GPU would make a hot machine look cool.
        let chip = cpu.zip(gpu).map(|(cpu, gpu)| cpu + gpu + ane.unwrap_or(0.0));
        let rails = [("cpu", cpu), ("gpu", gpu), ("ane", ane), ("dram", dram)].into_iter();
        let rails =
            rails.filter_map(|(name, watts)| Some(Rail { name: name.to_owned(), power: Watts(watts?) }));
        Power {
            total: system.or(chip).map(Watts),
            rails: rails.collect(),
            gpu_load: gpu_load.map(|load| Percent((load * 100.0).min(100.0))),
        }
    }

    /// Watts and load. Each may be zero if its channel has moved before, and the other agrees.
    fn gpu(&mut self, sample: Sample) -> (Option<f32>, Option<f32>) {
        let (watts, load) = (positive(sample.gpu_watts), positive(sample.gpu_load));
        self.has_gpu_watts |= watts.is_some();
        self.has_gpu_load |= load.is_some();

        let is_off = self.has_gpu_watts && sample.gpu_watts == 0.0 && load.is_none();
        let is_idle =
            self.has_gpu_load && sample.gpu_load == 0.0 && watts.is_none_or(|watts| watts <= IDLE_GPU_WATTS);
        (watts.or(is_off.then_some(0.0)), load.or(is_idle.then_some(0.0)))
    }
}

/// IOReport's mark of an invalid counter, and a counter's reset, give negative values.
fn positive(value: f32) -> Option<f32> {
    (value.is_finite() && value > 0.0).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: Sample = Sample {
        system_watts: 60.0,
        cpu_watts: 8.0,
        gpu_watts: 30.0,
        ane_watts: 1.0,
        dram_watts: 5.0,
        gpu_load: 0.75,
    };

    fn names(power: &Power) -> Vec<&str> {
        power.rails.iter().map(|rail| rail.name.as_str()).collect()
    }

    fn gpu(power: &Power) -> (Option<f32>, Option<f32>) {
        let rail = power.rails.iter().find(|rail| rail.name == "gpu");
        (rail.map(|rail| rail.power.get()), power.gpu_load.map(Percent::get))
    }

    #[test]
    fn frozen_or_invalid_rails_are_left_out() {
        let mut channels = Channels::default();
        assert_eq!(names(&channels.read(BUSY)), ["cpu", "gpu", "ane", "dram"]);

        for placeholder in [0.0, -9.2e15, f32::NAN, f32::INFINITY] {
            let sample =
                Sample { cpu_watts: placeholder, ane_watts: placeholder, dram_watts: placeholder, ..BUSY };
            let power = channels.read(sample);
            assert_eq!((names(&power), power.total), (vec!["gpu"], Some(Watts(60.0))), "{placeholder}");
        }
    }

    #[test]
    fn a_machine_without_channels_measures_nothing() {
        assert_eq!(Channels::default().read(Sample::default()), Power::default());
    }

    #[test]
    fn the_chips_total_needs_cpu_and_gpu() {
        let chip = Sample { system_watts: 0.0, ..BUSY };
        for (sample, expected) in [
            (chip, Some(39.0)),
            (Sample { ane_watts: 0.0, ..chip }, Some(38.0)),
            (Sample { cpu_watts: 0.0, ..chip }, None),
            (Sample { gpu_watts: 0.0, ..chip }, None),
        ] {
            assert_eq!(Channels::default().read(sample).total, expected.map(Watts), "{sample:?}");
        }
    }

    #[test]
    fn a_gpus_zero_counts_once_its_channel_has_moved_and_the_other_agrees() {
        let mut channels = Channels::default();
        for (gpu_watts, gpu_load, expected) in [
            (0.0, 0.0, (None, None)),
            (30.0, 0.75, (Some(30.0), Some(75.0))),
            (0.0, 0.0, (Some(0.0), Some(0.0))),
            (0.01, 0.0, (Some(0.01), Some(0.0))),
            (0.0, 0.75, (None, Some(75.0))),
            (30.0, 0.0, (Some(30.0), None)),
            (-1.0, f32::NAN, (None, None)),
        ] {
            assert_eq!(gpu(&channels.read(Sample { gpu_watts, gpu_load, ..BUSY })), expected);
        }
    }
}
