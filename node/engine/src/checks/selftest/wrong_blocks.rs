//! Keeps models from loading if they use a block that has failed the self-test.

use pomona_common::machine::selftest::BlockUsers;
use pomona_store::{ModelFolder, VisionFolder};

use super::weights;

/// The names of the checks that gave wrong values.
#[derive(Debug, Default)]
pub struct WrongBlocks(Vec<String>);

impl WrongBlocks {
    /// Reads the value of [`WRONG_CHECKS_VARIABLE`](pomona_common::machine::selftest::WRONG_CHECKS_VARIABLE).
    pub fn parse(names: &str) -> Self {
        Self(names.lines().map(str::to_owned).collect())
    }

    pub(crate) fn check(&self, model: &ModelFolder, quantizes_kv: bool) -> anyhow::Result<()> {
        match self.0.iter().find(|check| uses(model, quantizes_kv, check)) {
            Some(check) => anyhow::bail!(
                "this machine's self-test has found wrong values in a block that the model uses ({check}): see `pomona doctor`"
            ),
            None => Ok(()),
        }
    }
}

fn uses(model: &ModelFolder, quantizes_kv: bool, check: &str) -> bool {
    let config = &model.config;
    match BlockUsers::of(check) {
        BlockUsers::All => true,
        // The short test has one size of groups, which stands for the others.
        BlockUsers::Format => config.quantization.as_ref().is_some_and(|quantization| {
            let mut packings = quantization.overrides.values().flatten().chain([&quantization.default]);
            packings.any(|packing| check.contains(&weights::kind(*packing)))
        }),
        BlockUsers::Experts => config.experts.is_some(),
        BlockUsers::Recurrent => config.layer_kinds.iter().any(|kind| kind.is_recurrent()),
        BlockUsers::Vision => matches!(VisionFolder::open(&model.path), Ok(Some(_))),
        BlockUsers::QuantizedKv => quantizes_kv,
        BlockUsers::Encoders => model.encoder.as_ref().is_some_and(|encoder| encoder.bidirectional.is_some()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{Size, cases};
    use super::*;
    use crate::runtime::backend::Backend;

    const MODELS: [&str; 6] = [
        "tiny/qwen3",
        "tiny/q4",
        "tiny/gpt_oss_blocks",
        "tiny/qwen3_next_q4",
        "vision/gemma3_mlx",
        "encoders/bert",
    ];

    /// The models that do not load once every check with this start of its name is wrong.
    fn barred(start: &str, quantizes_kv: bool) -> Vec<&'static str> {
        let names = cases(&Backend::detect(), Size::Medium).map(|case| case.name);
        let wrong = WrongBlocks(names.filter(|name| name.starts_with(start)).collect());
        assert!(!wrong.0.is_empty(), "no check begins with {start}");

        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
        let is_barred =
            |name: &&str| wrong.check(&ModelFolder::open(&tests.join(name)).unwrap(), quantizes_kv).is_err();
        MODELS.into_iter().filter(is_barred).collect()
    }

    #[test]
    fn a_wrong_block_bars_only_the_models_that_use_it() {
        for start in ["product/dense", "embedding/dense", "attention/", "norm/", "rope/", "activation/"] {
            assert_eq!(barred(start, false), MODELS, "{start}");
        }
        for (start, expected) in [
            ("product/4 bits", &["tiny/q4", "tiny/qwen3_next_q4", "vision/gemma3_mlx"][..]),
            ("embedding/mxfp4", &["tiny/gpt_oss_blocks"]),
            ("experts/", &["tiny/gpt_oss_blocks", "tiny/qwen3_next_q4"]),
            ("delta rule/", &["tiny/qwen3_next_q4"]),
            ("convolution/", &["tiny/qwen3_next_q4"]),
            ("vision/", &["vision/gemma3_mlx"]),
            ("encoder/", &["encoders/bert"]),
            ("attention in 8 bits/", &[]),
        ] {
            assert_eq!(barred(start, false), expected, "{start}");
        }
        assert_eq!(barred("attention in 8 bits/", true), MODELS);
    }
}
