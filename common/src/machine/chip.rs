//! Apple's chips by the name that the probe reports, and their published speeds.

use std::fmt;

/// Parameters in the layers of Llama 2 7B, whose prefill is the reference: all but its embedding and output layer.
const REFERENCE_PARAMETERS: f64 = 6.48e9;

/// Size of a chip within its generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    Base,
    Pro,
    Max,
    Ultra,
}

impl Tier {
    /// Returns `None` for a processor of another maker. Only the M series has tiers: an A18 Pro is a phone's chip.
    pub fn of(chip_name: &str) -> Option<Self> {
        let has = |word: &str| chip_name.split_whitespace().any(|other| other == word);
        match () {
            () if !has("Apple") => None,
            () if generation(chip_name).is_none() => Some(Self::Base),
            () if has("Ultra") => Some(Self::Ultra),
            () if has("Max") => Some(Self::Max),
            () if has("Pro") => Some(Self::Pro),
            () => Some(Self::Base),
        }
    }
}

/// Returns 4 for "Apple M4 Pro", and `None` outside the M series.
pub fn generation(chip_name: &str) -> Option<u32> {
    let rest = chip_name.trim().strip_prefix("Apple M")?;
    rest.split(' ').next()?.parse().ok()
}

/// A chip of the M series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chip {
    pub generation: u32,
    pub tier: Tier,
}

impl Chip {
    /// Rejects names with further words: "Apple M1 (Virtual)" has an unknown share of its host's speed.
    pub fn parse(chip_name: &str) -> Option<Self> {
        let chip = Self { generation: generation(chip_name)?, tier: Tier::of(chip_name)? };
        (chip.to_string() == chip_name.trim()).then_some(chip)
    }
}

impl fmt::Display for Chip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = match self.tier {
            Tier::Base => "",
            Tier::Pro => " Pro",
            Tier::Max => " Max",
            Tier::Ultra => " Ultra",
        };
        write!(f, "Apple M{}{suffix}", self.generation)
    }
}

/// Generation, tier, the memory sizes in GiB that the row is limited to, GB/s, and the reference's prefill in tokens/s.
type Row = (u32, Tier, &'static [u64], u64, u32);

/// From <https://github.com/ggml-org/llama.cpp/discussions/4167> of 2026-10-01, columns "BW" and "Q4_0 PP". The first
/// matching row holds. Where memory does not tell a chip's GPU variants apart, it has the smallest one listed there.
const PUBLISHED: [Row; 23] = [
    (1, Tier::Base, &[], 68, 108),
    (1, Tier::Pro, &[], 200, 233),
    (1, Tier::Max, &[], 400, 400),
    (1, Tier::Ultra, &[], 800, 772),
    (2, Tier::Base, &[], 100, 146),
    (2, Tier::Pro, &[], 200, 294),
    (2, Tier::Max, &[], 400, 538),
    (2, Tier::Ultra, &[], 800, 1014),
    (3, Tier::Base, &[], 100, 187),
    (3, Tier::Pro, &[], 150, 269),
    (3, Tier::Max, &[36, 96], 300, 568),
    (3, Tier::Max, &[], 400, 760),
    (3, Tier::Ultra, &[], 800, 1073),
    (4, Tier::Base, &[], 120, 221),
    (4, Tier::Pro, &[], 273, 364),
    (4, Tier::Max, &[36], 410, 714),
    (4, Tier::Max, &[], 546, 886),
    // Apple's bandwidth; that table has 154.
    (5, Tier::Base, &[], 153, 723),
    (5, Tier::Pro, &[], 307, 1340),
    // Prefill is scaled from 40 GPU cores to 32.
    (5, Tier::Max, &[36], 460, 2576),
    (5, Tier::Max, &[], 614, 3220),
    (5, Tier::Ultra, &[], 1228, 4945),
    (6, Tier::Base, &[], 170, 989),
];

/// Published speeds of a chip. None of them was measured with Pomona.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChipSpeed {
    /// The chip on which they were taken.
    pub chip: Chip,
    /// Peak bandwidth of the unified memory.
    pub bandwidth_bytes_per_s: u64,
    /// Prefill of Llama 2 7B in 4 bits under llama.cpp. From M5 on, it includes the GPU's neural accelerators.
    pub reference_tokens_per_s: u32,
}

impl ChipSpeed {
    /// Returns `None` for a chip without published figures. The memory tells the variants of a Max chip apart.
    pub fn of(chip_name: &str, memory_bytes: u64) -> Option<Self> {
        let chip = Chip::parse(chip_name)?;
        Self::nearest(chip, memory_bytes).filter(|speed| speed.chip == chip)
    }

    /// Returns the chip's own figures, or else those of the latest earlier chip of its tier.
    pub fn nearest(chip: Chip, memory_bytes: u64) -> Option<Self> {
        let memory_gib = memory_bytes.div_ceil(1 << 30);
        let rows = PUBLISHED.into_iter().filter(|(generation, tier, sizes, ..)| {
            let has_memory = sizes.is_empty() || sizes.contains(&memory_gib);
            *tier == chip.tier && *generation <= chip.generation && has_memory
        });
        // Of equal keys, `min_by_key` keeps the first.
        let (generation, tier, _, gb_per_s, reference_tokens_per_s) =
            rows.min_by_key(|(generation, ..)| chip.generation - generation)?;
        Some(Self {
            chip: Chip { generation, tier },
            bandwidth_bytes_per_s: gb_per_s * 1_000_000_000,
            reference_tokens_per_s,
        })
    }

    /// Estimates the prefill of a 4-bit model from the parameters that its layers apply to each token. For Qwen3-8B
    /// under MLX, the wait is 7 % above Apple's published time on an M4, and 30 % above it on an M5
    /// (`machinelearning.apple.com/research/exploring-llms-mlx-m5`).
    pub fn prefill_tokens_per_s(&self, active_parameters: u64) -> f64 {
        f64::from(self.reference_tokens_per_s) * REFERENCE_PARAMETERS / active_parameters.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn names_give_generation_and_tier() {
        for (name, expected) in [
            ("Apple M1", (Some(1), Some(Tier::Base))),
            ("Apple M4 Pro", (Some(4), Some(Tier::Pro))),
            ("Apple M3 Ultra", (Some(3), Some(Tier::Ultra))),
            ("Apple M12 Max", (Some(12), Some(Tier::Max))),
            ("Apple M2 (Virtual)", (Some(2), Some(Tier::Base))),
            ("Apple A18 Pro", (None, Some(Tier::Base))),
            ("Apple A19 Pro", (None, Some(Tier::Base))),
            ("Apple A12Z", (None, Some(Tier::Base))),
            ("Apple Max", (None, Some(Tier::Base))),
            ("Intel(R) Core(TM) Ultra 7 155H", (None, None)),
            ("", (None, None)),
        ] {
            assert_eq!((generation(name), Tier::of(name)), expected, "{name}");
        }
    }

    #[test]
    fn bandwidth_follows_chip_and_memory() {
        for (name, memory_gib, gb_per_s) in [
            ("Apple M1", 8, Some(68)),
            ("Apple M3 Max", 36, Some(300)),
            ("Apple M3 Max", 64, Some(400)),
            ("Apple M3 Max", 96, Some(300)),
            ("Apple M4 Pro", 48, Some(273)),
            ("Apple M4 Max", 36, Some(410)),
            ("Apple M4 Max", 128, Some(546)),
            ("Apple M5 Max", 36, Some(460)),
            ("Apple M5 Max", 48, Some(614)),
            ("Apple M4 Ultra", 256, None),
            ("Apple M9", 32, None),
            ("Apple M1 (Virtual)", 7, None),
            ("AMD EPYC 9654 96-Core Processor", 64, None),
        ] {
            let speed = ChipSpeed::of(name, memory_gib * GIB);
            let found = speed.map(|speed| speed.bandwidth_bytes_per_s / 1_000_000_000);
            assert_eq!(found, gb_per_s, "{name}, {memory_gib} GiB");
        }
    }

    #[test]
    fn an_unknown_chip_gets_the_latest_earlier_one_of_its_tier() {
        for (name, expected) in [
            ("Apple M4 Ultra", Some("Apple M3 Ultra")),
            ("Apple M9 Pro", Some("Apple M5 Pro")),
            ("Apple M2 Max", Some("Apple M2 Max")),
            ("Apple M0", None),
        ] {
            let nearest = ChipSpeed::nearest(Chip::parse(name).unwrap(), 96 * GIB);
            assert_eq!(nearest.map(|speed| speed.chip.to_string()).as_deref(), expected);
        }
    }

    /// Qwen3-8B in 4 bits, 4,096 tokens: <https://machinelearning.apple.com/research/exploring-llms-mlx-m5>.
    #[test]
    fn prefill_estimates_are_within_a_third_of_apples_times_with_mlx() {
        for (name, published_s) in [("Apple M4", 18.6), ("Apple M5", 4.69)] {
            let speed = ChipSpeed::of(name, 24 * GIB).unwrap();
            let ratio = 4096.0 / speed.prefill_tokens_per_s(6_950_000_000) / published_s;
            assert!((0.67..1.33).contains(&ratio), "{name}: {ratio}");
        }
    }
}
