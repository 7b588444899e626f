//! Back ends of MLX, and the build that is reported.

use std::collections::BTreeSet;

use mlx_rs::Dtype;
use pomona_common::machine::report::EngineBuild;
use pomona_common::machine::selftest::FastPath;
use pomona_common::{EngineKnobs, Sampling};
use pomona_sched::{DraftDepth, PrefillCost};
use pomona_store::{DecoderConfig, ModelFolder};

use crate::device::DeviceKind;

/// Version of MLX that this build binds; the set-up pins the same.
const MLX_VERSION: &str = "0.32.2";

/// A back end and the rules that follow from it.
#[derive(Debug, Clone)]
pub struct Backend {
    /// `cpu`, `metal` or `cuda`.
    pub name: &'static str,
    /// Type of activations and of weights that are not quantised.
    pub dtype: Dtype,
    /// Whether quantised weights stay so: their kernels are slow on CPUs.
    pub keep_quantized: bool,
    /// Whether attention has a fused kernel (there is none on CPUs).
    pub fused_attention: bool,
    /// Attention over rows of different lengths rounds the longest up to a multiple of this, so that shapes repeat.
    pub length_step: i32,
    /// Prompt chunks are padded to a multiple of this. cuDNN builds a plan for every new length, which takes longer than
    /// a short prompt.
    pub prompt_padding: u32,
    /// Prompt chunks with at most so many pairs of query and key are attended to without the fused kernel, for the same
    /// reason.
    pub small_attention: i32,
    /// From this many keys on, rows of equal length get a mask too. Without one, `sdpa_vector_2pass_1_gqa` of MLX 0.32.2
    /// lets all rows attend to the first (mlx#4431, right in 0.32.3).
    pub max_unmasked_batch_keys: i32,
    /// Quantised experts take the kernel for sorted tokens only if their input width is a multiple of this. On M5, MLX
    /// 0.32.2 reads past the end of other rows (mlx#3887).
    pub sorted_width_step: i32,
    /// Most choices of experts in one product. The same kernel counts them in 16 bits (mlx#3856).
    pub max_sorted_choices: i32,
    /// Whether tokens are drawn on the device, and the next decode step is queued before they are read. Not on CPUs,
    /// where a new request would wait for two long steps.
    pub pipelines: bool,
    /// Time that steps lose to sending KV, as a multiple of its copy's. A CPU also computes checksums and fills sockets.
    pub kv_send_cost: u32,
    /// Replaces the measured depth of drafts, so that a test does not depend on times.
    pub fixed_draft_depth: Option<u32>,
    /// Whether kernels of our own can run.
    pub has_kernels: bool,
    /// Whether keys and values of full-attention layers are stored in 8 bits; an option of a model.
    pub quantizes_kv: bool,
    /// Attention dequantises as many key heads at once as fit into this, and at least one.
    pub max_dequantized_bytes: u64,
    /// Fast paths that are switched off, whatever the fields above offer; see [`Backend::uses`].
    pub disabled: BTreeSet<FastPath>,
}

/// Factor for the prefill chunks of the knobs, whose defaults are tuned for CPUs.
const GPU_CHUNK_FACTOR: u32 = 8;
/// Slices that a layer may take on an idle GPU. With one, a Mac's chunks have 128 to 256 tokens, at which models with
/// experts prefill a sixth slower or more.
const GPU_IDLE_SLICES: u32 = 4;
/// Widest head that Metal before M5 and CUDA prefill without a whole matrix of scores.
const MAX_FUSED_HEAD: u32 = 128;
/// Most tokens of a row that Metal's decode attention takes, and most queries for one key head. Its kernel for prompts
/// is far slower for so few tokens on a long context.
const METAL_DECODE_TOKENS: u32 = 8;
const METAL_DECODE_QUERIES: u32 = 32;

impl Backend {
    /// The back end that MLX finds here.
    pub fn detect() -> Self {
        match DeviceKind::detect() {
            DeviceKind::Cpu => Self {
                name: "cpu",
                dtype: Dtype::Float32,
                keep_quantized: false,
                fused_attention: false,
                length_step: 1,
                prompt_padding: 1,
                small_attention: 0,
                max_unmasked_batch_keys: i32::MAX,
                sorted_width_step: 1,
                max_sorted_choices: i32::MAX,
                pipelines: false,
                kv_send_cost: 3,
                fixed_draft_depth: None,
                has_kernels: false,
                quantizes_kv: false,
                max_dequantized_bytes: u64::MAX,
                disabled: BTreeSet::new(),
            },
            DeviceKind::Metal => Self::metal(),
            DeviceKind::Cuda => Self {
                prompt_padding: 64,
                small_attention: 1 << 18,
                ..Self::gpu("cuda")
            },
        }
    }

    /// The rules of Apple's GPUs.
    pub(crate) fn metal() -> Self {
        Self {
            max_unmasked_batch_keys: 8192,
            sorted_width_step: 64,
            max_sorted_choices: i16::MAX.into(),
            ..Self::gpu("metal")
        }
    }

    pub(crate) fn gpu(name: &'static str) -> Self {
        Self {
            name,
            dtype: Dtype::Bfloat16,
            keep_quantized: true,
            fused_attention: true,
            length_step: 64,
            prompt_padding: 1,
            small_attention: 0,
            max_unmasked_batch_keys: i32::MAX,
            sorted_width_step: 1,
            max_sorted_choices: i32::MAX,
            pipelines: true,
            kv_send_cost: 1,
            fixed_draft_depth: None,
            has_kernels: true,
            quantizes_kv: false,
            max_dequantized_bytes: u64::MAX,
            disabled: BTreeSet::new(),
        }
    }

    /// The same with these fast paths switched off.
    #[must_use]
    pub fn without(mut self, paths: impl IntoIterator<Item = FastPath>) -> Self {
        self.disabled.extend(paths);
        self
    }

    /// Whether it has this fast path, and that is not switched off.
    pub fn uses(&self, path: FastPath) -> bool {
        let has_path = match path {
            FastPath::FusedAttention => self.fused_attention,
            FastPath::FusedRope | FastPath::CompiledActivations => self.is_gpu(),
            FastPath::DeltaKernel => self.has_kernels,
            // CUDA's quantised products refuse views, and a CPU's copy them.
            FastPath::QuantizedAttention => self.name == "metal",
            FastPath::SortedExperts | FastPath::DeviceSampling => true,
        };
        has_path && !self.disabled.contains(&path)
    }

    /// Whether MLX draws such tokens. On a CPU it only takes the likeliest.
    pub(crate) fn draws_on_device(&self, sampling: &Sampling) -> bool {
        self.uses(FastPath::DeviceSampling) && (self.pipelines || sampling.temperature == 0.0)
    }

    /// The knobs, adapted to this back end.
    #[must_use]
    pub fn knobs(&self, mut knobs: EngineKnobs) -> EngineKnobs {
        if self.is_gpu() {
            for class in [&mut knobs.interactive, &mut knobs.background, &mut knobs.batch] {
                class.prefill_chunk *= GPU_CHUNK_FACTOR;
            }
        }
        knobs
    }

    /// Whether it computes on a GPU.
    pub fn is_gpu(&self) -> bool {
        self.name != "cpu"
    }

    /// The same for one model: on a GPU one that was saved in f16 computes in f16, as in mlx-lm, and others in bf16. Norms
    /// tell where weights are quantised; those of GGUF files are always f32.
    #[must_use]
    pub fn of_model(&self, folder: &ModelFolder) -> Self {
        let probed = ["model.norm.weight", "model.layers.0.self_attn.q_proj.weight"];
        let is_f16 = self.is_gpu() && probed.iter().any(|tensor| folder.dtype(tensor) == Some("F16"));
        Self {
            dtype: match folder.dtype("embeddings.LayerNorm.weight") {
                // Encoders are small, and their vectors are compared with those that other programs have stored.
                Some("F32") => Dtype::Float32,
                Some("F16") if self.is_gpu() => Dtype::Float16,
                _ if is_f16 => Dtype::Float16,
                _ => self.dtype,
            },
            // Recurrent states would take padding for tokens.
            prompt_padding: match (&folder.config.delta, &folder.config.short_conv) {
                (None, None) => self.prompt_padding,
                _ => 1,
            },
            // MLX's fallback for wider heads reads the keys once for each query head.
            fused_attention: self.fused_attention
                && (self.name != "cuda" || widest_head(&folder.config) <= MAX_FUSED_HEAD),
            ..self.clone()
        }
    }

    /// Time and temporary memory of a model's prefill, from its shape.
    pub fn prefill_cost(&self, config: &DecoderConfig) -> PrefillCost {
        let [hidden, heads, dim] =
            [config.hidden_size, config.num_attention_heads, config.head_dim].map(u64::from);
        let number = self.kv_number_bytes();
        let experts = config.experts.as_ref();
        let routed = experts.map_or(0, |experts| {
            u64::from(experts.active) * (2 * hidden + 3 * u64::from(experts.width))
        });
        let dense = 4 * u64::from(config.intermediate_size) + 16 * hidden;
        let delta = config
            .delta
            .as_ref()
            .map_or(0, |delta| 32 * u64::from(delta.channels()));
        let has_score_matrix = !self.uses(FastPath::FusedAttention) || widest_head(config) > MAX_FUSED_HEAD;
        let is_full =
            |layer: &u32| !(config.has_window(*layer) || config.is_delta(*layer) || config.is_conv(*layer));
        let full_layers = (0..config.num_hidden_layers).filter(is_full);
        let quantized = full_layers.clone().filter(|_| self.quantizes_kv);
        let dequantized = quantized
            .map(|layer| config.keys_and_values(layer))
            .map(|kept| u64::from(kept.heads) * self.dequantized_bytes(kept.dim));
        let cost = PrefillCost {
            context_bytes: dequantized.max().unwrap_or(0),
            token_bytes: (dense + routed) * number + delta,
            // Scores and their softmax for each head, and the mask.
            pair_bytes: if has_score_matrix {
                (2 * heads + 2) * number
            } else {
                0
            },
            ..PrefillCost::default()
        };
        if !self.is_gpu() {
            return cost;
        }
        let full_layers = full_layers.count().max(1) as u64;
        // A layer has about 12 × hidden² active weights.
        let unit = 6 * hidden * hidden * u64::from(config.num_hidden_layers) / (heads * dim * full_layers);
        PrefillCost {
            context_unit: unit.try_into().unwrap_or(u32::MAX),
            idle_slices: GPU_IDLE_SLICES,
            ..cost
        }
    }

    /// How many tokens may be drafted for a row of a model.
    pub(crate) fn draft_depth(&self, config: &DecoderConfig) -> DraftDepth {
        let tokens = |layer: u32| {
            METAL_DECODE_QUERIES * config.keys_and_values(layer).heads / config.num_attention_heads.max(1)
        };
        match self.fixed_draft_depth {
            Some(depth) => DraftDepth::Fixed(depth),
            None if self.name == "metal" => {
                let layers = 0..config.num_hidden_layers;
                let tokens = layers.map(tokens).fold(METAL_DECODE_TOKENS, u32::min);
                DraftDepth::UpTo(tokens.saturating_sub(1))
            }
            None => DraftDepth::UpTo(u32::MAX),
        }
    }

    /// Bytes that the GPU can work with; `None` on a CPU.
    pub fn gpu_limit(&self) -> Option<u64> {
        self.is_gpu().then(crate::device::gpu_memory).flatten()
    }

    /// Bytes of one number in the KV cache.
    pub fn kv_number_bytes(&self) -> u64 {
        match self.dtype {
            Dtype::Float32 => 4,
            _ => 2,
        }
    }

    /// Temporary bytes for dequantising one key and one value of this width. GPUs first copy the packed numbers.
    pub(crate) fn dequantized_bytes(&self, dim: u32) -> u64 {
        2 * u64::from(dim) * (self.kv_number_bytes() + u64::from(self.is_gpu()))
    }

    /// The build as it is reported.
    pub fn build(&self) -> EngineBuild {
        let blas = blas_library();
        let precision = match self.dtype {
            Dtype::Float32 => "f32",
            _ => "bf16",
        };
        let threads = if self.name == "cpu" { blas_threads() } else { 0 };
        let identity = format!(
            "{}|{MLX_VERSION}|{}|{precision}|{blas}",
            env!("CARGO_PKG_VERSION"),
            self.name
        );
        EngineBuild {
            mlx_version: MLX_VERSION.to_owned(),
            build: pomona_store::digest::of_bytes(identity.as_bytes())[..16].to_owned(),
            backend: self.name.to_owned(),
            precision: precision.to_owned(),
            threads,
            blas,
            scheduler: pomona_sched::REVISION.to_owned(),
        }
    }
}

fn widest_head(config: &DecoderConfig) -> u32 {
    let layers = 0..config.num_hidden_layers;
    layers
        .map(|layer| config.keys_and_values(layer).dim)
        .fold(0, u32::max)
}

/// Threads that OpenBLAS uses: its environment variable, or every processor.
fn blas_threads() -> u32 {
    ["OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS"]
        .iter()
        .find_map(|name| std::env::var(name).ok()?.parse().ok())
        .or_else(|| std::thread::available_parallelism().ok().map(|n| n.get() as u32))
        .unwrap_or(1)
}

/// File name of the BLAS library in use; empty off Linux or when none is mapped. The wheel's
/// reference BLAS may be mapped as well: OpenBLAS comes first in the search order when it is there.
pub fn blas_library() -> String {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let mapped: Vec<&str> = maps
        .lines()
        .filter_map(|line| line.split_whitespace().nth(5))
        .filter_map(|path| path.rsplit('/').next())
        .filter(|file| file.contains("blas"))
        .collect();
    let openblas = mapped.iter().find(|file| file.contains("openblas"));
    openblas
        .or(mapped.first())
        .map_or_else(String::new, |file| (*file).to_owned())
}
