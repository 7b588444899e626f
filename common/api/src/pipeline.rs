//! The steps that a request for completions takes in every protocol.
//!
//! 1. `posted` reads its body, and `labels` name it in the log.
//! 2. `admission` finds its model and class, and checks them against its key, as it does for vectors and counts.
//!    `begin` takes an admitted request through the steps below.
//! 3. `resolve` tokenises its prompts, once `image_files` has validated their images.
//! 4. `start` reserves its tokens, and hands the backend one [`Request`](pomona_common::Request) for each answer.
//!    `as_text` writes the same for other servers. From here on it is `running`.
//! 5. `answers` turns the backend's events into deltas, which `respond` sends in the protocol's format.
//! 6. After a tool loop, `prewarm` sends the start of the next prompt to the node that has answered.

pub(crate) mod admission;
mod answer_plan;
pub(crate) mod answers;
mod as_text;
pub(crate) mod begin;
pub(crate) mod fill;
mod image_files;
pub(crate) mod labels;
mod model_defaults;
pub(crate) mod model_task;
mod next_turn;
pub(crate) mod posted;
mod prewarm;
mod prompt_size;
pub(crate) mod random;
mod reasoning;
pub(crate) mod resolve;
pub(crate) mod respond;
mod restart;
pub(crate) mod running;
mod shown_schema;
mod start;
