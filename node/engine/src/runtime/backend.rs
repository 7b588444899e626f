//! Back ends of MLX, and the build that is reported.

mod drafts;
pub(crate) mod latent;
mod prefill;

use std::collections::BTreeSet;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Device, Dtype};
use pomona_common::machine::chip;
use pomona_common::machine::report::EngineBuild;
use pomona_common::machine::selftest::FastPath;
use pomona_common::{EngineKnobs, Sampling};
use pomona_store::{DecoderConfig, ModelFolder};

use crate::runtime::device::{self, DeviceKind};
use crate::runtime::emulation::{self, Emulation, Fault};

/// Version of MLX that this build binds; the set-up pins the same.
const MLX_VERSION: &str = "0.32.5";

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
    /// Quantised experts take the kernel for sorted tokens only if their input width is a multiple of this. On M5 it
    /// reads past the end of other rows (mlx#3887); since mlx#4009 only their scales.
    pub sorted_width_step: i32,
    /// Most choices of experts in one product. The same kernel counted them in 16 bits (mlx#3856), and its mend has not run
    /// on a Mac (mlx#3922).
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
    /// Attention dequantises as many key heads at once as fit into this, and at least one. It also bounds the scores of a
    /// chunk that cannot be split.
    pub max_dequantized_bytes: u64,
    /// Fast paths that are switched off, whatever the fields above offer; see [`Backend::uses`].
    pub disabled: BTreeSet<FastPath>,
    /// Fast paths that one model leaves unused: variants that have not won, and suspects of a failed step.
    pub unused: BTreeSet<FastPath>,
    /// Variants that a setting has switched on without a trial; see [`Backend::forcing`].
    pub forced: BTreeSet<FastPath>,
    /// Whether the chip computes bf16 in software, as M1 and M2 do.
    pub lacks_bf16: bool,
    /// Set when Metal's rules run on a CPU.
    pub emulation: Option<Emulation>,
}

/// Factor for the prefill chunks of the knobs, whose defaults are tuned for CPUs.
const GPU_CHUNK_FACTOR: u32 = 8;
/// Widest head that Metal and CUDA prefill without a whole matrix of scores by themselves.
const MAX_FUSED_HEAD: u32 = 128;
/// Wider heads for which Metal has a fused kernel when asked.
const FORCED_HEADS: [u32; 2] = [192, 256];
/// One more than the longest step with drafts.
const MIN_FORCED_TOKENS: u32 = 33;
/// First generation of Apple's chips with bf16 in hardware, and first whose fused attention is faster for wide heads.
const BF16_GENERATION: u32 = 3;
const FORCED_GENERATION: u32 = 5;
/// Longest step that has a fault planted in a variant on probation.
const MAX_PLANTED_DRAFT_TOKENS: i32 = 16;
/// Tokens from which a product in f16 saves more than converting its scales costs.
const MIN_F16_TOKENS: usize = 64;
/// Most tokens of a row that Metal's decode attention takes. Its kernel for prompts is far slower for so few tokens on
/// a long context.
pub(crate) const METAL_DECODE_TOKENS: u32 = 8;
/// Rows of a tile in Metal's dense products (`GEMM_TPARAM_MACRO` in `backend/metal/matmul.cpp`).
const METAL_TILE_ROWS: u32 = 64;
/// Tokens from which Metal may fuse wide heads unasked. The last tile then wastes an eighth at most.
const MIN_SELF_FUSED_TOKENS: u32 = 512;

impl Backend {
    /// The back end that MLX finds here.
    pub fn detect() -> Self {
        match DeviceKind::detect() {
            DeviceKind::Cpu => Self {
                dtype: Dtype::Float32,
                keep_quantized: false,
                fused_attention: false,
                length_step: 1,
                pipelines: false,
                kv_send_cost: 3,
                has_kernels: false,
                ..Self::gpu("cpu")
            },
            DeviceKind::Metal => Self::metal_on(device::gpu_name().and_then(|name| chip::generation(&name))),
            DeviceKind::Cuda => Self { prompt_padding: 64, small_attention: 1 << 18, ..Self::gpu("cuda") },
            DeviceKind::Emulated(emulation) => Self::emulated(emulation),
        }
    }

    /// The rules of Apple's GPUs.
    #[cfg(test)]
    pub(crate) fn metal() -> Self {
        Self::metal_on(None)
    }

    /// The rules of one generation of them, with the variants that it uses until they are measured.
    pub(crate) fn metal_on(generation: Option<u32>) -> Self {
        let mut unused = BTreeSet::from(FastPath::ON_PROBATION);
        unused.insert(FastPath::F16Products);
        if generation.is_none_or(|generation| generation < FORCED_GENERATION) {
            unused.insert(FastPath::ForcedAttention);
        }
        Self {
            sorted_width_step: 64,
            max_sorted_choices: i16::MAX.into(),
            lacks_bf16: generation.is_some_and(|generation| generation < BF16_GENERATION),
            unused,
            ..Self::gpu("metal")
        }
    }

    /// Metal's rules on the CPU, which MLX computes on from now on. Compiled activations would need a C++ compiler there.
    pub fn emulated(emulation: Emulation) -> Self {
        Device::set_default(&Device::cpu());
        let backend = Self {
            has_kernels: false,
            emulation: Some(emulation),
            ..Self::metal_on(Some(emulation.generation))
        };
        backend.without([FastPath::CompiledActivations])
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
            sorted_width_step: 1,
            max_sorted_choices: i32::MAX,
            pipelines: true,
            kv_send_cost: 1,
            fixed_draft_depth: None,
            has_kernels: true,
            quantizes_kv: false,
            max_dequantized_bytes: u64::MAX,
            disabled: BTreeSet::new(),
            unused: FastPath::ON_PROBATION.into(),
            forced: BTreeSet::new(),
            lacks_bf16: false,
            emulation: None,
        }
    }

    /// The same with these fast paths switched off.
    #[must_use]
    pub fn without(mut self, paths: impl IntoIterator<Item = FastPath>) -> Self {
        self.disabled.extend(paths);
        self
    }

    /// The same for an encoder, a vision tower or a draft model. The tuner checks no variant for them; only the delta
    /// kernel is checked by every load.
    #[must_use]
    pub(crate) fn untuned(&self) -> Self {
        let variants = FastPath::VARIANTS.into_iter();
        self.clone().without(variants.filter(|variant| *variant != FastPath::DeltaKernel))
    }

    /// The same with these variants in use from the start, unless they are switched off or found faulty. Those in plain
    /// operations then run on any back end.
    #[must_use]
    pub fn forcing(mut self, variants: impl IntoIterator<Item = FastPath>) -> Self {
        for variant in variants {
            self.unused.remove(&variant);
            self.forced.insert(variant);
        }
        self
    }

    /// Whether it has this fast path, and that is not switched off.
    pub fn offers(&self, path: FastPath) -> bool {
        let has_path = match path {
            FastPath::FusedAttention => self.fused_attention,
            FastPath::DraftAttention => self.uses(FastPath::FusedAttention),
            // In f32 the kernel for wide heads needs more threadgroup memory than Metal has (`steel_attention.h`).
            FastPath::ForcedAttention => {
                self.name == "metal" && self.dtype != Dtype::Float32 && self.uses(FastPath::FusedAttention)
            }
            FastPath::FusedRope | FastPath::CompiledActivations | FastPath::JoinedExperts => self.is_gpu(),
            FastPath::DeltaKernel => self.has_kernels,
            // CUDA's quantised products refuse views, and a CPU's copy them.
            FastPath::QuantizedAttention => self.name == "metal",
            FastPath::F16Products => self.lacks_bf16 && self.dtype == Dtype::Bfloat16,
            FastPath::FoldedAttention => self.name == "metal" || self.forced.contains(&path),
            FastPath::DequantizedPrefill => false,
            FastPath::AttentionKernel | FastPath::ProductKernel => self.name == "metal" && self.has_kernels,
            FastPath::SortedExperts | FastPath::DeviceSampling | FastPath::LeanDrafts => true,
        };
        has_path && !self.disabled.contains(&path)
    }

    /// Whether it computes with this fast path.
    pub fn uses(&self, path: FastPath) -> bool {
        self.offers(path) && !self.unused.contains(&path)
    }

    pub(crate) fn can_force_attention(dim: u32) -> bool {
        FORCED_HEADS.contains(&dim)
    }

    /// Whether prompts with heads of this width take the fused kernel although MLX would not choose it.
    pub(crate) fn forces_attention(&self, dim: u32) -> bool {
        Self::can_force_attention(dim) && self.uses(FastPath::ForcedAttention)
    }

    /// The same for a step of `len` tokens. Drafts never do: the trial checks and times only prompts.
    pub(crate) fn forces_step(&self, dim: u32, len: u32) -> bool {
        len >= MIN_FORCED_TOKENS && self.forces_attention(dim)
    }

    /// Whether MLX's own attention for `len` tokens would compute partly empty tiles. Without a kernel for heads of this
    /// width, it makes one product for each query head, whose rows are the tokens.
    pub(crate) fn leaves_tiles_unfilled(&self, dim: u32, len: u32) -> bool {
        let is_unfused = dim > MAX_FUSED_HEAD
            && (METAL_DECODE_TOKENS + 1..MIN_SELF_FUSED_TOKENS).contains(&len)
            && !self.forces_step(dim, len);
        self.name == "metal" && is_unfused && !len.is_multiple_of(METAL_TILE_ROWS)
    }

    /// Whether a step of `len` tokens takes a fused attention kernel.
    pub(crate) fn fuses_attention(&self, len: i32) -> bool {
        self.uses(match len as u32 {
            2..=METAL_DECODE_TOKENS => FastPath::DraftAttention,
            _ => FastPath::FusedAttention,
        })
    }

    /// The type in which `x`, of so many tokens, is multiplied with quantised weights.
    pub(crate) fn product_dtype(&self, x: &Array, tokens: usize) -> Dtype {
        if self.uses(FastPath::F16Products) && tokens >= MIN_F16_TOKENS { Dtype::Float16 } else { x.dtype() }
    }

    /// An input of a product or of attention as it is. The emulation makes it f32, since a CPU would sum in 16 bits.
    pub(crate) fn widen(&self, array: &Array) -> Result<Array, Exception> {
        array.as_dtype(self.wide_dtype(array.dtype()))
    }

    pub(crate) fn wide_dtype(&self, dtype: Dtype) -> Dtype {
        self.emulation.map_or(dtype, |_| Dtype::Float32)
    }

    /// A layer's output, with the fault that a test has planted in a path. A variant on probation has it only in steps
    /// of its kind.
    pub(crate) fn with_planted_fault(&self, x: Array) -> Result<Array, Exception> {
        let serves = |(path, _): &(FastPath, Fault)| match path {
            FastPath::FoldedAttention | FastPath::AttentionKernel | FastPath::ProductKernel => {
                (2..=MAX_PLANTED_DRAFT_TOKENS).contains(&x.dim(0))
            }
            _ => true,
        };
        let planted = self.emulation.and_then(|emulation| emulation.fault);
        match planted.filter(serves) {
            Some((path, Fault::Fast)) if !self.uses(path) => Fault::Slow.apply(x),
            Some((path, fault)) if self.uses(path) => fault.apply(x),
            _ => Ok(x),
        }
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

    /// Whether it follows the rules of a GPU.
    pub fn is_gpu(&self) -> bool {
        self.name != "cpu"
    }

    /// Whether it also computes on one.
    pub fn is_on_gpu(&self) -> bool {
        self.is_gpu() && self.emulation.is_none()
    }

    /// The same for one model: on a GPU one that was saved in f16 computes in f16, as in mlx-lm, and others in bf16. Norms
    /// tell where weights are quantised; those of GGUF files are always f32.
    #[must_use]
    pub fn of_model(&self, folder: &ModelFolder) -> Self {
        let probed = [
            "model.norm.weight",
            "model.hyper_connection_mixer.hc_norm.weight",
            "model.layers.0.self_attn.q_proj.weight",
        ];
        // Packs with rotations have norms in f32, but were calibrated for activations in f16.
        let is_rotated = self.dtype == Dtype::Bfloat16 && !folder.config.hadamard_blocks.is_empty();
        let has_f16 = probed.iter().any(|tensor| folder.dtype(tensor) == Some("F16"));
        let is_f16 = self.is_gpu() && (has_f16 || is_rotated);
        Self {
            dtype: match folder.dtype("embeddings.LayerNorm.weight") {
                // Encoders are small, and their vectors are compared with those that other programs have stored.
                Some("F32") => Dtype::Float32,
                Some("F16") if self.is_gpu() => Dtype::Float16,
                _ if is_f16 => Dtype::Float16,
                _ => self.dtype,
            },
            // Recurrent states would take padding for tokens.
            prompt_padding: if folder.config.has_recurrent_layers() { 1 } else { self.prompt_padding },
            // MLX's fallback for wider heads reads the keys once for each query head.
            fused_attention: self.fused_attention
                && (self.name != "cuda" || widest_head(&folder.config) <= MAX_FUSED_HEAD),
            ..self.clone()
        }
    }

    /// Bytes that the GPU can work with; `None` on a CPU.
    pub fn gpu_limit(&self) -> Option<u64> {
        self.is_on_gpu().then(device::gpu_memory).flatten()
    }

    /// Name of the GPU, or else of the back end.
    pub(crate) fn device_name(&self) -> String {
        let gpu = self.is_on_gpu().then(device::gpu_name).flatten();
        gpu.unwrap_or_else(|| match self.emulation {
            Some(emulation) => format!("{}:m{}", emulation::NAME, emulation.generation),
            None => self.name.to_owned(),
        })
    }

    /// Bytes of one number in the KV cache.
    pub fn kv_number_bytes(&self) -> u64 {
        match self.dtype {
            Dtype::Float32 => 4,
            _ => 2,
        }
    }

    /// Temporary bytes for one query and one key without a fused kernel: each head's score and softmax, and the mask.
    pub(crate) fn pair_bytes(&self, heads: u64) -> u64 {
        (2 * heads + 2) * self.kv_number_bytes()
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
        let threads = if self.is_on_gpu() { 0 } else { blas_threads() };
        let name = self.emulation.map_or(self.name, |_| emulation::NAME);
        let identity = format!("{}|{MLX_VERSION}|{name}|{precision}|{blas}", env!("CARGO_PKG_VERSION"));
        EngineBuild {
            mlx_version: MLX_VERSION.to_owned(),
            build: pomona_store::digest::of_bytes(identity.as_bytes())[..16].to_owned(),
            backend: name.to_owned(),
            precision: precision.to_owned(),
            threads,
            blas,
            scheduler: pomona_sched::REVISION.to_owned(),
        }
    }
}

/// The widths of the heads that prompts attend with.
pub(crate) fn head_widths(config: &DecoderConfig) -> impl Iterator<Item = u32> {
    (0..config.num_hidden_layers).map(|layer| match config.layer_kind(layer).latent() {
        Some(latent) if latent.key_dim() == latent.value_dim => latent.key_dim(),
        _ => config.keys_and_values(layer).dim,
    })
}

fn widest_head(config: &DecoderConfig) -> u32 {
    head_widths(config).fold(0, u32::max)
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
    openblas.or(mapped.first()).map_or_else(String::new, |file| (*file).to_owned())
}
