// The tiles of Metal's dense products, by the rules of MLX's backend/metal/matmul.cpp. Where chips differ, these are
// the smallest tiles, but for some of 32 rows on an Ultra.
#pragma once

#include <algorithm>
#include <cmath>
#include <string_view>

#include "chip.h"
#include "mlx/primitives.h"

namespace mlx::core {

inline double whole_tiles(double count, double tile) { return std::ceil(count / tile) * tile; }

class DenseProduct {
 public:
  explicit DenseProduct(const array& product)
      : rows_(product.shape(-2)),
        columns_(product.shape(-1)),
        depth_(product.inputs()[0].shape(-1)),
        batch_(product.size() / std::max(1.0, rows_ * columns_)),
        is_half_(product.dtype() != float32) {
    array right = product.inputs()[1];
    while (is_made_by(right, "Broadcast")) right = right.inputs()[0];
    is_transposed_ = is_made_by(right, "Transpose");

    // A batch that shares one right matrix is a single product. Otherwise each matrix has tiles of its own.
    if (right.size() == depth_ * columns_) {
      rows_ *= batch_;
      batch_ = 1;
    }
  }

  double needed_flops() const { return 2 * batch_ * rows_ * columns_ * depth_; }

  double tiled_flops() const {
    if (is_gemv()) return needed_flops();

    const double tile_rows = !splits_depth() ? 64 : rows_ < 40 ? 16 : 32;
    return 2 * batch_ * whole_tiles(rows_, tile_rows) * whole_tiles(columns_, 32) * depth_;
  }

 private:
  double rows_;
  double columns_;
  double depth_;
  double batch_;
  bool is_half_;
  bool is_transposed_;

  static bool is_made_by(const array& x, std::string_view name) { return x.has_primitive() && x.primitive().name() == name; }

  bool is_gemv() const {
    const bool is_wide_gemv = chip().has_wide_gemv && is_half_ && is_transposed_ && rows_ <= 15;
    return std::min(rows_, columns_) <= 1 || is_wide_gemv;
  }

  bool splits_depth() const {
    const bool is_small = std::ceil(rows_ / 16) * std::ceil(columns_ / 16) <= 1024;
    const bool is_deep = depth_ >= std::max({rows_, columns_, 128.0});
    return !(chip().has_tensor_units && is_half_) && batch_ == 1 && is_small && is_deep;
  }
};

}  // namespace mlx::core
