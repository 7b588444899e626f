//! Errors of the GPU itself. Its state is unknown after one, so the engine reports it and ends.

use serde::{Deserialize, Serialize};

use crate::machine::launch_limits::Launch;

/// Longest message that is kept: Metal's for a lost compiler has about 300 characters.
const MAX_MESSAGE_CHARS: usize = 500;

/// The kinds of such errors, by their remedies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceFault {
    /// macOS has ended a command buffer that held the GPU for too long. A smaller launch may pass.
    Watchdog,
    /// The process cannot reach the service that compiles Metal's kernels. A new process usually can.
    LostCompiler,
    Other,
}

impl DeviceFault {
    /// Classifies an error of MLX; `None` if the GPU is not at fault.
    ///
    /// MLX's `backend/metal/device.cpp` puts `[METAL]` before the description of a failed command buffer, and
    /// `[metal::Device]` before that of a failed compilation. The latter also covers faulty kernels, which have
    /// fallbacks. So does `XPC_ERROR_CONNECTION_INTERRUPTED`, with which the compiler crashes on one kernel.
    pub fn of(message: &str) -> Option<Self> {
        let has_any = |marks: &[&str]| marks.iter().any(|mark| message.contains(mark));
        if has_any(&["Unable to reach MTLCompilerService", "XPC_ERROR_CONNECTION_INVALID"]) {
            Some(Self::LostCompiler)
        } else if has_any(&["Impacting Interactivity", "GPU Timeout Error"]) {
            Some(Self::Watchdog)
        } else {
            has_any(&["[METAL]", "cuda", "CUDA"]).then_some(Self::Other)
        }
    }

    /// What has happened, as a clause.
    pub const fn summary(self) -> &'static str {
        match self {
            Self::Watchdog => "macOS's GPU watchdog ended a launch",
            Self::LostCompiler => "Metal's compiler service could not be reached",
            Self::Other => "the GPU failed",
        }
    }
}

/// Whether an error of MLX says nothing about the kernel that met it, because no kernel can be compiled.
pub fn is_lost_compiler(message: &str) -> bool {
    DeviceFault::of(message) == Some(DeviceFault::LostCompiler)
}

/// Whether an error of the GPU means that memory is lacking. The node reads that from the message, because engines
/// report it as [`DeviceFault::Other`]: the engine's messages are frozen.
pub fn is_out_of_memory(message: &str) -> bool {
    ["Insufficient Memory", "ErrorOutOfMemory", "out of memory"].iter().any(|mark| message.contains(mark))
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceFailure {
    pub fault: DeviceFault,
    /// MLX's message, on one line.
    pub message: String,
    /// The largest launch of the step that failed; `None` outside the steps of decoders.
    pub launch: Option<Launch>,
}

impl DeviceFailure {
    /// The failure that an error of MLX stands for; `None` if the GPU is not at fault.
    pub fn of(message: &str, launch: Option<Launch>) -> Option<Self> {
        let fault = DeviceFault::of(message)?;
        let line = without_source_line(message).split_whitespace().collect::<Vec<_>>().join(" ");
        Some(Self { fault, message: line.chars().take(MAX_MESSAGE_CHARS).collect(), launch })
    }

    /// The launch that the watchdog has ended, if its length explains that.
    pub fn long_launch(&self) -> Option<Launch> {
        self.launch.filter(|launch| self.fault == DeviceFault::Watchdog && launch.is_long())
    }
}

/// mlx-c appends its own file and line, as in ` at /build/transforms.cpp:15`.
fn without_source_line(message: &str) -> &str {
    match message.rsplit_once(" at ") {
        Some((before, place)) if place.contains(".cpp:") && !place.contains(": ") => before,
        _ => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The descriptions are from public reports, among them omlx#1335, omlx#1387 and mlx-lm#697.
    #[test]
    fn metals_messages_are_told_apart() {
        use DeviceFault::{LostCompiler, Other, Watchdog};
        let of_buffer = |why: &str| format!("[METAL] Command buffer execution failed: {why}.");
        let of_kernel = |why: &str| format!("[metal::Device] Unable to load kernel v_copy\n{why}\n");
        let of_source =
            |why: &str| format!("[metal::Device] Unable to build metal library from source\n{why}\n");
        let unreachable = "Unable to reach MTLCompilerService. The process is unavailable";
        for (message, expected) in [
            (
                of_buffer(
                    "Impacting Interactivity (0000000e:kIOGPUCommandBufferCallbackErrorImpactingInteractivity)",
                ),
                Some(Watchdog),
            ),
            (of_buffer("Caused GPU Timeout Error (IOAF code 2)"), Some(Watchdog)),
            (of_buffer("Discarded (victim of GPU error/recovery) (IOAF code 5)"), Some(Other)),
            (of_kernel(unreachable), Some(LostCompiler)),
            (of_source(unreachable), Some(LostCompiler)),
            (
                of_kernel("Compiler encountered XPC_ERROR_CONNECTION_INVALID (is the OS shutting down?)"),
                Some(LostCompiler),
            ),
            (of_kernel("Compiler failed with XPC_ERROR_CONNECTION_INTERRUPTED"), None),
            (of_source("error: invalid value 'metal4.0' in '-std=metal4.0'"), None),
            ("[metal::malloc] Resource limit (499000) exceeded.".to_owned(), None),
            ("[reshape] Cannot reshape array of size 6 into shape (4)".to_owned(), None),
        ] {
            assert_eq!(DeviceFault::of(&message), expected, "{message}");
        }
    }

    #[test]
    fn a_lack_of_memory_is_recognised_in_the_words_of_metal_and_cuda() {
        for (message, expected) in [
            ("[METAL] Command buffer execution failed: Insufficient Memory (IOAF code 8)", true),
            ("[METAL] failed (00000008:kIOGPUCommandBufferCallbackErrorOutOfMemory)", true),
            ("cudaMallocAsync(&data, size, stream) failed: out of memory", true),
            ("[METAL] Command buffer execution failed: Internal Error", false),
        ] {
            assert_eq!(DeviceFault::of(message), Some(DeviceFault::Other));
            assert_eq!(is_out_of_memory(message), expected, "{message}");
        }
    }

    #[test]
    fn a_message_becomes_one_bounded_line_without_the_builds_path() {
        let line = |message: &str| DeviceFailure::of(message, None).unwrap().message;
        assert_eq!(
            line("[METAL] failed\nat lookup\n at /build/mlx/c/array.cpp:15"),
            "[METAL] failed at lookup"
        );
        assert_eq!(line("[METAL] failed at lookup"), "[METAL] failed at lookup");
        assert_eq!(line(&"[METAL] ü".repeat(500)).chars().count(), MAX_MESSAGE_CHARS);
    }
}
