// Failures of Metal that public reports describe, with MLX's messages for them. Each is off without its variable.
#pragma once

#include <unistd.h>

#include <cstdlib>
#include <set>
#include <stdexcept>
#include <string>
#include <string_view>

#include "mlx/primitives.h"

namespace mlx::core {

// macOS's GPU watchdog (mlx#3302).
//
//   NULL_METAL_WATCHDOG_KEYS     ends attention over at least so many keys
//   NULL_METAL_WATCHDOG_QUERIES  but not with at most so many queries; without it, also attention in plain operations
//   NULL_METAL_WATCHDOG_RELAXES  and not with the driver's variable at 1, which does not help every Mac
class Watchdog {
 public:
  void check(const array& node) const {
    if (keys_ == 0 || is_relaxed_) return;

    const std::string_view name = node.primitive().name();
    const bool is_fused = name == "Attention" && node.inputs()[1].shape(2) >= keys_ && node.shape(2) > queries_;
    const bool is_plain = name == "Softmax" && node.ndim() >= 4 && node.shape(-1) >= keys_ && queries_ == 0;
    if (!is_fused && !is_plain) return;

    throw std::runtime_error(
        "[METAL] Command buffer execution failed: Impacting Interactivity "
        "(0000000e:kIOGPUCommandBufferCallbackErrorImpactingInteractivity).");
  }

 private:
  static long number(const char* variable) {
    const char* value = getenv(variable);
    return value ? atol(value) : 0;
  }

  const long keys_ = number("NULL_METAL_WATCHDOG_KEYS");
  const long queries_ = number("NULL_METAL_WATCHDOG_QUERIES");
  const bool is_relaxed_ = number("NULL_METAL_WATCHDOG_RELAXES") && number("AGX_RELAX_CDM_CTXSTORE_TIMEOUT") == 1;
};

// The service that compiles each kernel at its first use. Kernels that have run go on without it.
//
//   NULL_METAL_COMPILER_LOST  names a file; the process that runs when it appears has lost the service (omlx#1335)
//   NULL_METAL_COMPILER_GONE  the same, and no new process reaches the service while it is there (ollama#17986)
class Compiler {
 public:
  void check(const array& node) {
    const std::string name = node.primitive().name();
    // MLX has other kernels for the quantised products of many rows.
    const bool is_tiled = name == "QuantizedMatmul" && node.size() / node.shape(-1) > MAX_VECTOR_ROWS;
    const std::string kernel = is_tiled ? "affine_qmm_t" : name;
    if (name == "Load" || compiled_.contains(kernel)) return;

    if (exists("NULL_METAL_COMPILER_GONE") || (exists("NULL_METAL_COMPILER_LOST") && !began_after_loss_)) {
      throw std::runtime_error("[metal::Device] Unable to load kernel " + kernel +
                               "\nUnable to reach MTLCompilerService. The process is unavailable because the compiler is "
                               "no longer active. Latest invalidation reason: Connection init failed at lookup with "
                               "error 32 - Broken pipe\n");
    }
    compiled_.insert(kernel);
  }

 private:
  // Above the tokens of the checks at a load.
  static constexpr size_t MAX_VECTOR_ROWS = 256;

  static bool exists(const char* variable) {
    const char* path = getenv(variable);
    return path && access(path, F_OK) == 0;
  }

  const bool began_after_loss_ = exists("NULL_METAL_COMPILER_LOST");
  std::set<std::string> compiled_;
};

}  // namespace mlx::core
