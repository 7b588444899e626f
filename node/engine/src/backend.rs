//! Back ends of MLX, and the build that is reported.

use mlx_rs::Dtype;
use pomona_common::EngineKnobs;
use pomona_common::machine::report::EngineBuild;
use pomona_store::ModelFolder;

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
    /// Whether attention uses the fused kernel (there is none on CPUs).
    pub fused_attention: bool,
    /// Attention over rows of different lengths rounds the longest up to a multiple of this, so that shapes repeat.
    pub length_step: i32,
    /// Prompt chunks are padded to a multiple of this. cuDNN builds a plan for every new length, which takes longer than
    /// a short prompt.
    pub prompt_padding: u32,
    /// Prompt chunks with at most so many pairs of query and key are attended to without the fused kernel, for the same
    /// reason.
    pub small_attention: i32,
    /// The next decode step is queued before the tokens of the last one are read, if that copies at most so many bytes of
    /// KV slabs: a GPU would idle for about as long. 0 on CPUs, where a new request would wait for two long steps.
    pub queued_copy_bytes: u64,
}

/// Factor for the prefill chunks of the knobs, whose defaults are tuned for CPUs.
const GPU_CHUNK_FACTOR: u32 = 8;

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
                queued_copy_bytes: 0,
            },
            DeviceKind::Metal => Self::gpu("metal"),
            DeviceKind::Cuda => Self {
                prompt_padding: 64,
                small_attention: 1 << 18,
                queued_copy_bytes: 512 << 20,
                ..Self::gpu("cuda")
            },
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
            queued_copy_bytes: 64 << 20,
        }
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
            dtype: if is_f16 { Dtype::Float16 } else { self.dtype },
            // Recurrent states would take padding for tokens.
            prompt_padding: match (&folder.config.delta, &folder.config.short_conv) {
                (None, None) => self.prompt_padding,
                _ => 1,
            },
            ..self.clone()
        }
    }

    /// Bytes of one number in the KV cache.
    pub fn kv_number_bytes(&self) -> u64 {
        match self.dtype {
            Dtype::Float32 => 4,
            _ => 2,
        }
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
