//! The vocabulary of Pomona: ids, units, limits, classes, knobs, reports, plans, messages and
//! failures. No async, no clock, and no I/O outside [`durable`], [`lasting`] and [`state_folder`].
#![forbid(unsafe_code)]

mod batch;
mod blob;
pub mod catalogue;
mod chat_defaults;
pub mod codex;
pub mod durable;
mod encoder_spec;
pub mod failure;
pub mod hex;
pub mod histogram;
mod host_port;
pub mod id;
pub mod lasting;
pub mod limits;
pub mod machine;
pub mod model_versions;
pub mod plain_text;
pub mod platform;
pub mod policy;
pub mod protocol;
pub mod quantile;
mod recently_used;
pub mod request;
pub mod sse;
pub mod state_folder;
mod store_key;
mod turnover;
pub mod unit;
pub mod version_settings;
pub mod vision;

pub use batch::{BatchDialect, BatchEndpoint, BatchOwner};
pub use blob::{BlobDigest, BlobRef, Holder, InvalidDigest};
pub use catalogue::{ModelDigests, ModelRecord};
pub use chat_defaults::ChatDefaults;
pub use encoder_spec::{EncoderSpec, ModelTask, is_chat_model};
pub use failure::Failure;
pub use histogram::Histogram;
pub use host_port::{HostPort, InvalidHostPort};
pub use id::{BatchId, ClusterId, FileId, KeyId, ModelName, NodeId, RequestId, TokenId};
pub use machine::line::Line;
pub use machine::share::{Audience, Share};
pub use policy::alias::{AliasPattern, Aliases};
pub use policy::callers::{CallerId, QueueClaim};
pub use policy::class::{Class, ClassReason, PerClass};
pub use policy::cloud::{CloudName, Money, Prices, ServerAddress};
pub use policy::effort::Effort;
pub use policy::fallback::{Fallback, Fallbacks};
pub use policy::family_sampling::{FamilySampling, FamilyTraits};
pub use policy::knobs::{ClassKnobs, EngineKnobs, GUARANTEED_BATCH_SLOTS, KnobSet};
pub use policy::role::{MachineRole, Pools};
pub use policy::sampling::Sampling;
pub use policy::sampling_defaults::SamplingDefaults;
pub use policy::sampling_overrides::SamplingOverrides;
pub use policy::shedding::{ShedLevel, Shedding};
pub use policy::slo::{SLO_NAMES, Slo, SloSet};
pub use policy::truncation::{LengthRefusal, LengthRefusals, Truncation};
pub use policy::versioned::Versioned;
pub use protocol::generation::{
    Accounting, AnswerSource, Chunk, Energy, FinishReason, GenerationEvent, Reuse,
};
pub use protocol::join::{KeyPrint, NodeRefusal, REVOKED, TokenVerifier};
pub use recently_used::RecentlyUsed;
pub use request::cache_scope::CacheScope;
pub use request::encoding::{EncoderInput, Encoding, Vectors};
pub use request::text_request::{TextPart, TextPrompt, TextRequest, Usage};
pub use request::{AnswerPlace, Hints, Request, Seek, Task};
pub use state_folder::StateFolder;
pub use store_key::StoreKey;
pub use turnover::Turnover;
pub use unit::{Bytes, Millis, Percent, Tokens, Watts};

/// The header with the model that answers a request whose own model the cluster does not know.
pub const FALLBACK_MODEL_HEADER: &str = "x-pomona-fallback-model";

/// Begins the line with which a command fails. Parent processes find the error by this text, also in other versions.
pub const ERROR_PREFIX: &str = "error: ";
