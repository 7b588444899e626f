//! Sampling that makers recommend for a model family, for models whose files have none.
//! The cards and Z.ai's page that are named below were read in copies and quotations.

use crate::policy::sampling_defaults::SamplingDefaults;

/// Vocabulary of Llama 3. Other makers' models have its `model_type` too, but not this.
const LLAMA_3_VOCABULARY: u64 = 128_256;
/// Vocabulary of Mistral's Tekken tokenizer.
const TEKKEN_VOCABULARY: u64 = 131_072;
/// Width of the MLP in Mistral Small 3 and the models that derive from it.
const MISTRAL_SMALL_MLP_WIDTH: u64 = 32_768;

/// The parts of a model's files that identify its family.
#[derive(Debug, Clone, Copy)]
pub struct FamilyTraits<'a> {
    /// Canonical type of the part for text, such as `qwen3_5_text`.
    pub model_type: &'a str,
    pub vocab_size: u64,
    pub intermediate_size: u64,
    pub chat_template: &'a str,
}

/// One maker's recommendation.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FamilySampling(&'static [(&'static str, f64)]);

impl FamilySampling {
    /// The cards of Qwen3.5-27B, for coding, and of Qwen3-235B-A22B.
    const QWEN_REASONING: Self = Self(&[("temperature", 0.6), ("top_p", 0.95), ("top_k", 20.0)]);
    /// Qwen's values without reasoning, and Qwen 2.5's own file without its penalty.
    const QWEN: Self = Self(&[("temperature", 0.7), ("top_p", 0.8), ("top_k", 20.0)]);
    /// The values of Qwen3.8-Flash-Next, which has Qwen 4's architecture. None were found for Qwen 4 itself.
    const QWEN_4: Self = Self(&[("temperature", 1.0), ("top_p", 0.95), ("top_k", 20.0)]);
    /// The card of gemma-4-31B-it, and the Gemma team's values for Gemma 3, as `lmstudio.ai/yazon/gemma-3` has them.
    const GEMMA: Self = Self(&[("temperature", 1.0), ("top_p", 0.95), ("top_k", 64.0)]);
    /// The README of `openai/gpt-oss`.
    const GPT_OSS: Self = Self(&[("temperature", 1.0), ("top_p", 1.0)]);
    /// The defaults of Z.ai's API, at `docs.z.ai/api-reference/llm/chat-completion`.
    const GLM: Self = Self(&[("temperature", 0.6), ("top_p", 0.95)]);
    /// The card of `MiniMax-M2`.
    const MINIMAX: Self = Self(&[("temperature", 1.0), ("top_p", 0.95), ("top_k", 40.0)]);
    /// The card of LFM2.
    const LFM: Self = Self(&[("temperature", 0.3), ("min_p", 0.15), ("repetition_penalty", 1.05)]);
    /// `example_chat_completion.py` in `meta-llama/llama3`.
    const LLAMA_3: Self = Self(&[("temperature", 0.6), ("top_p", 0.9)]);
    /// The card of Magistral.
    const MISTRAL_REASONING: Self = Self(&[("temperature", 0.7), ("top_p", 0.95)]);
    /// The card of Mistral Small.
    const MISTRAL_SMALL: Self = Self(&[("temperature", 0.15)]);
    /// The card of Ministral 3, which asks for less than 0.1.
    const MINISTRAL: Self = Self(&[("temperature", 0.05)]);

    const ALL: [Self; 12] = [
        Self::QWEN_REASONING,
        Self::QWEN,
        Self::QWEN_4,
        Self::GEMMA,
        Self::GPT_OSS,
        Self::GLM,
        Self::MINIMAX,
        Self::LFM,
        Self::LLAMA_3,
        Self::MISTRAL_REASONING,
        Self::MISTRAL_SMALL,
        Self::MINISTRAL,
    ];

    /// Returns `None` where no recommendation is known.
    pub fn of(traits: FamilyTraits<'_>) -> Option<Self> {
        let marks = ["<think>", "[THINK]"];
        let reasons = marks.into_iter().any(|mark| traits.chat_template.contains(mark));
        let has_tekken = traits.vocab_size == TEKKEN_VOCABULARY;
        let is_mistral_small = has_tekken && traits.intermediate_size == MISTRAL_SMALL_MLP_WIDTH;
        Some(match traits.model_type {
            "qwen4_moe_text" => Self::QWEN_4,
            "qwen3_5_text" | "qwen3_5_moe_text" => Self::QWEN_REASONING,
            "qwen2" | "qwen3" | "qwen3_moe" | "qwen3_next" if reasons => Self::QWEN_REASONING,
            "qwen2" | "qwen3" | "qwen3_moe" | "qwen3_next" => Self::QWEN,
            "gemma3_text" | "gemma4_text" => Self::GEMMA,
            "gpt_oss" => Self::GPT_OSS,
            "glm4_moe" => Self::GLM,
            "minimax" => Self::MINIMAX,
            "lfm2" => Self::LFM,
            "llama" if traits.vocab_size == LLAMA_3_VOCABULARY => Self::LLAMA_3,
            "ministral3" if reasons => Self::MISTRAL_REASONING,
            // GGUF files of Mistral's models have Llama's architecture.
            "llama" | "mistral" if is_mistral_small && reasons => Self::MISTRAL_REASONING,
            "llama" | "mistral" | "ministral3" if is_mistral_small => Self::MISTRAL_SMALL,
            "ministral3" => Self::MINISTRAL,
            _ => return None,
        })
    }

    /// The recommended fields alone.
    pub fn values(self) -> SamplingDefaults {
        let mut values = SamplingDefaults::default();
        for (field, value) in self.0 {
            // A test checks that every value is in range.
            let _ = values.set(field, *value);
        }
        values
    }

    /// The form in which nodes send it. Their message has no field for a source, so a recommendation differs from a
    /// model's own values by being complete: the built-in values fill its other fields.
    pub fn complete(self) -> SamplingDefaults {
        self.values().or(SamplingDefaults::built_in())
    }

    /// Inverse of [`Self::complete`].
    pub fn recognize(defaults: &SamplingDefaults) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.complete() == *defaults)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_told_apart_by_type_shape_and_template() {
        use FamilySampling as F;
        for (model_type, vocab_size, intermediate_size, chat_template, expected) in [
            ("qwen3_5_text", 248_320, 12_288, "", Some(F::QWEN_REASONING)),
            ("qwen3", 151_936, 12_288, "<think>", Some(F::QWEN_REASONING)),
            ("qwen3_moe", 151_936, 6144, "<tool_call>", Some(F::QWEN)),
            ("llama", 128_256, 14_336, "", Some(F::LLAMA_3)),
            ("llama", 49_152, 1536, "<think>", None),
            ("llama", 131_072, 32_768, "", Some(F::MISTRAL_SMALL)),
            ("mistral", 131_072, 32_768, "[THINK]", Some(F::MISTRAL_REASONING)),
            ("mistral", 32_768, 14_336, "", None),
            ("ministral3", 131_072, 32_768, "", Some(F::MISTRAL_SMALL)),
            ("ministral3", 131_072, 14_336, "", Some(F::MINISTRAL)),
            ("ministral3", 131_072, 14_336, "[THINK]", Some(F::MISTRAL_REASONING)),
        ] {
            let traits = FamilyTraits { model_type, vocab_size, intermediate_size, chat_template };
            assert_eq!(F::of(traits), expected, "{traits:?}");
        }
    }

    #[test]
    fn only_a_complete_recommendation_is_recognized() {
        for family in FamilySampling::ALL {
            assert_eq!(FamilySampling::recognize(&family.complete()), Some(family));
            assert_eq!(FamilySampling::recognize(&family.values()), None);
        }
    }

    #[test]
    fn recommendations_are_valid_and_in_the_manual() {
        let manual = include_str!("../../../docs/reference/models.md");
        for family in FamilySampling::ALL {
            let values = family.values();
            let setting = |(field, _): &(&str, f64)| format!("{field}={}", values.get(field).unwrap());
            let cell = format!("| `{}` |", family.0.iter().map(setting).collect::<Vec<_>>().join(" "));
            assert!(manual.contains(&cell), "{cell}");
        }
    }
}
