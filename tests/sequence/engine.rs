//! The engine of a seed's machines.

use pomona_tests::{Machine, model_folder};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engine {
    Echo,
    Real,
}

impl Engine {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Echo => "echo:50",
            Self::Real => "mlx",
        }
    }

    pub(crate) fn configure(self, machine: &mut Machine) {
        machine.set("POMONA_ENGINE", self.name());
        if self == Self::Real {
            // In f32, so that cached and uncached answers agree.
            machine.set("POMONA_ENGINE_DEVICE", "cpu");
            machine.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
        }
    }

    /// Whether a greedy answer is one that an undisturbed engine gives. A real one repeats its version's capital.
    pub(crate) fn is_unbroken(self, answer: &str) -> bool {
        match self {
            Self::Echo => model_folder::is_unbroken(answer),
            Self::Real => answer.chars().all(|one| one.is_ascii_uppercase() && answer.starts_with(one)),
        }
    }
}
