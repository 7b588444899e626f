// Metal's choice between its attention kernels and a graph of plain operations. The rules are those of MLX 0.32.5's
// ScaledDotProductAttention::use_fallback, without TF32, which Pomona switches off.
#pragma once

#include <set>
#include <stdexcept>

#include "chip.h"
#include "mlx/array.h"

namespace mlx::core::fast {

// Most tokens of a row that count as decoding.
constexpr int DECODE_TOKENS = 8;

struct AttentionCall {
  // Query heads of all rows.
  int heads;
  int key_heads;
  int heads_per_key;
  int tokens;
  int keys;
  int width;
  int value_width;
  bool is_half;
  bool is_causal;
  bool has_mask_array;
  bool has_sinks;
  bool has_window;

  bool has_kernel() const { return is_decoding() ? has_split_kernel() || has_decode_kernel() : has_prompt_kernel(); }

  // Whether Metal avoids the graph of plain operations without `force_fused`.
  bool is_fused_by_default() const { return runs_in_blocks() || (has_kernel() && prefers_kernel()); }

 private:
  // Most queries for one key head in the decode kernel, and in the kernel that splits the keys.
  static constexpr int DECODE_QUERIES = 32;
  static constexpr int SPLIT_QUERIES = 128;
  inline static const std::set<int> PROMPT_WIDTHS{64, 72, 80, 96, 128, 192, 256};
  inline static const std::set<int> DECODE_WIDTHS{64, 96, 128, 192, 256};

  bool is_decoding() const { return tokens <= DECODE_TOKENS; }
  bool is_plain() const { return !has_mask_array && !has_sinks && !has_window; }
  bool uses_tensor_units() const { return chip().has_tensor_units && is_half; }

  bool has_prompt_kernel() const {
    if (width != value_width) return width == 96 && value_width == 64;
    return PROMPT_WIDTHS.contains(width) || (width == 512 && uses_tensor_units());
  }

  bool has_decode_kernel() const {
    if (tokens * heads_per_key > DECODE_QUERIES) return false;
    if (width != value_width) return (width == 192 && value_width == 128) || (width == 96 && value_width == 64);
    if (width == 512) return tokens == 1 && heads_per_key == 8 && !has_mask_array && keys >= 1024;
    return DECODE_WIDTHS.contains(width);
  }

  // M5 also takes some calls with a single key head, which are left out here.
  bool has_split_kernel() const {
    const int queries = tokens * heads_per_key;
    return queries > DECODE_QUERIES && queries <= SPLIT_QUERIES && width == value_width &&
           PROMPT_WIDTHS.contains(width) && key_heads >= 2 && keys >= 128 && is_plain();
  }

  // Before M5, heads of 512 have no prompt kernel, and MLX computes long prompts in blocks of its own.
  bool runs_in_blocks() const {
    return !chip().has_tensor_units && is_half && width == 512 && value_width == 512 && tokens >= 1024 && is_causal &&
           is_plain();
  }

  bool prefers_kernel() const {
    if (is_decoding()) return has_split_kernel() || width != 192 || value_width != 192;
    if (width < 192) return true;
    if (!uses_tensor_units()) return is_half && is_causal && width == 256 && tokens >= 2048 && tokens == keys;
    if (!is_causal && !has_mask_array) return false;
    if (width == 256) return tokens >= 1024 || (tokens >= 512 && heads >= 8);
    return width == 512 && tokens >= 1024 && (tokens + 31) / 32 * heads >= 1024;
  }
};

// Throws where Metal refuses the prompt kernel, whose tiles (steel_attention.h) must fit a threadgroup's memory.
// For heads of 256 in f32 the queries stay in registers, so only heads of 192 exceed it.
inline void check_threadgroup_memory(const array& attention) {
  constexpr size_t MAX_BYTES = 32768;
  const size_t width = attention.shape(3);
  if (attention.shape(2) <= DECODE_TOKENS || attention.dtype() != float32 || width != 192) return;

  const size_t bytes = sizeof(float) * (32 * (width + 4) + 20 * width);
  throw std::runtime_error("[metal::Device] Unable to load kernel steel_attention_float32: " + std::to_string(bytes) +
                           " bytes of threadgroup memory exceed " + std::to_string(MAX_BYTES));
}

}  // namespace mlx::core::fast
