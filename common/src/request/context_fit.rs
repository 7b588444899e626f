//! How well a request fits a node's usable context.

use crate::failure::Failure;
use crate::request::Request;

/// Room for an answer, in tokens, below which it is likely to be cut.
const TIGHT_ANSWER_TOKENS: u32 = 4096;
/// What Claude Code and OpenCode ask for by default.
const MAX_AGENT_OUTPUT_TOKENS: u32 = 32_000;

/// Claude Code's instructions and tools in an almost empty project. No other agent's are longer.
pub const AGENT_FIRST_PROMPT_TOKENS: u32 = 13_000;
/// Context in which Claude Code can read some files. It keeps 13,000 tokens free beside those of the answer.
pub const AGENT_WORKING_CONTEXT: u32 = 48_000;

/// The tokens of a context that a coding agent is told to keep free for an answer.
pub fn agent_output_tokens(context: u32) -> u32 {
    (context / 8).clamp(1, MAX_AGENT_OUTPUT_TOKENS)
}

/// Fit of a request in a node's usable context, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContextFit {
    /// The prompt and the longest answer fit.
    Whole,
    /// The prompt and a long answer fit, or the context is unknown.
    Partial,
    /// The prompt fits, but its answer is likely to be cut.
    Tight,
    /// No token fits after the prompt.
    Exceeded { tokens: u32, context: u32 },
}

impl ContextFit {
    pub fn of(request: &Request, context: Option<u32>) -> Self {
        let Some(context) = context else {
            return Self::Partial;
        };
        // Inputs are independent, and no answer follows them.
        if let Some(encoding) = request.task.encoding() {
            return match encoding.longest() {
                tokens if tokens > context => Self::Exceeded { tokens, context },
                _ => Self::Whole,
            };
        }
        let tokens = request.length();
        let resumed = u32::try_from(request.resume.len()).unwrap_or(u32::MAX);
        let remaining = request.max_tokens.saturating_sub(resumed);
        match context.saturating_sub(tokens) {
            0 => Self::Exceeded { tokens, context },
            room if room >= remaining => Self::Whole,
            room if room >= TIGHT_ANSWER_TOKENS => Self::Partial,
            _ => Self::Tight,
        }
    }

    /// Whether a node with a larger context should be preferred.
    pub fn is_poor(self) -> bool {
        self >= Self::Tight
    }

    /// The refusal of a prompt that does not fit.
    pub fn refusal(self) -> Option<Failure> {
        match self {
            Self::Exceeded { tokens, context } => Some(Failure::ContextExceeded { tokens, context }),
            Self::Whole | Self::Partial | Self::Tight => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_input_of_an_encoding_may_fill_the_context() -> Result<(), crate::id::IdError> {
        let inputs = [512, 3, 512].map(crate::EncoderInput::single).into();
        let request = Request {
            prompt: vec![0; 1027].into(),
            task: crate::Task::Encode(crate::Encoding { inputs }.into()),
            ..Request::new("m".parse()?)
        };
        assert_eq!(ContextFit::of(&request, Some(512)), ContextFit::Whole);
        let (tokens, context) = (512, 511);
        assert_eq!(ContextFit::of(&request, Some(context)), ContextFit::Exceeded { tokens, context });
        Ok(())
    }

    #[test]
    fn fit_counts_prompt_and_generated_tokens() -> Result<(), crate::id::IdError> {
        let request = Request {
            prompt: vec![0; 1000].into(),
            resume: vec![0; 100],
            max_tokens: 8100,
            ..Request::new("m".parse()?)
        };
        let exceeded = |context| ContextFit::Exceeded { tokens: 1100, context };
        for (context, fit) in [
            (0, exceeded(0)),
            (1100, exceeded(1100)),
            (1101, ContextFit::Tight),
            (5195, ContextFit::Tight),
            (5196, ContextFit::Partial),
            (9099, ContextFit::Partial),
            (9100, ContextFit::Whole),
        ] {
            assert_eq!(ContextFit::of(&request, Some(context)), fit, "{context}");
        }
        assert_eq!(ContextFit::of(&request, None), ContextFit::Partial);
        let short = Request { max_tokens: 110, ..request };
        assert_eq!(ContextFit::of(&short, Some(1110)), ContextFit::Whole);
        Ok(())
    }
}
