// Replays Metal's buffer cache (MLX's buffer_cache.h) for the score matrices of unfused attention.
//
// Each matrix is freed before the next is allocated, and no other array takes room in the cache, so the count is a
// lower bound. Other arrays are left out: their lifetimes depend on donation and on the ends of command buffers.
#pragma once

#include <cstdint>
#include <list>
#include <string_view>

#include "mlx/primitives.h"

namespace mlx::core {

class ScoreBuffers {
 public:
  void set_limit(size_t bytes) { limit_ = bytes; }

  void clear() {
    cached_.clear();
    cached_bytes_ = 0;
  }

  // Returns the bytes that Metal allocates anew for a node, if that is a score matrix.
  size_t allocate(const array& node) {
    if (!is_score_matrix(node)) return 0;

    const size_t bytes = (node.nbytes() + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
    const size_t reused = reuse(bytes);
    // A cache of exactly its limit would take no buffer for ever. In MLX, other arrays break that tie.
    while (!reused && !cached_.empty() && cached_bytes_ >= limit_) take(cached_.begin());

    if (cached_bytes_ < limit_) cached_bytes_ += cached_.emplace_back(reused ? reused : bytes);
    return reused ? 0 : bytes;
  }

 private:
  static constexpr size_t PAGE_BYTES = 16384;
  static constexpr size_t MIN_BYTES = 1 << 20;

  // Sizes of the freed buffers, the oldest first.
  std::list<size_t> cached_;
  size_t cached_bytes_ = 0;
  // MLX's default is the GPU's memory.
  size_t limit_ = SIZE_MAX;

  // A product for each head, with more columns (keys) than its first factor has (the width of a head).
  static bool is_score_matrix(const array& node) {
    return std::string_view(node.primitive().name()) == "Matmul" && node.ndim() >= 4 && node.nbytes() >= MIN_BYTES &&
           node.shape(-1) > node.inputs()[0].shape(-1);
  }

  // Takes the smallest buffer that is less than two pages too large, and returns its size, or 0.
  size_t reuse(size_t bytes) {
    auto best = cached_.end();
    for (auto buffer = cached_.begin(); buffer != cached_.end(); ++buffer) {
      const bool fits = bytes <= *buffer && *buffer < bytes + 2 * PAGE_BYTES;
      if (fits && (best == cached_.end() || *buffer < *best)) best = buffer;
    }
    return best == cached_.end() ? 0 : take(best);
  }

  size_t take(std::list<size_t>::iterator buffer) {
    const size_t bytes = *buffer;
    cached_.erase(buffer);
    cached_bytes_ -= bytes;
    return bytes;
  }
};

}  // namespace mlx::core
