#pragma once
#include <stdint.h>
/* half.h has these on Arm only, from headers of gcc that bindgen cannot read; mlx-rs needs them everywhere */
#if !defined(__aarch64__) || !defined(__cplusplus)
#define MLX_HALF_H
#define HAS_FLOAT16
#define HAS_BFLOAT16
#ifdef __cplusplus
#include "mlx/types/half_types.h"
using float16_t = mlx::core::float16_t;
using bfloat16_t = mlx::core::bfloat16_t;
#else
typedef uint16_t float16_t; /* replaced in the bindings */
typedef uint16_t bfloat16_t;
#endif
#endif
#ifdef __cplusplus
#if __has_include(<format>)
#include <format>
#else /* gcc 12: enough for the plain {} of mlx/c/private/io.h */
#include <sstream>
#include <string>
#include <string_view>
namespace std {
template <class... A>
string format(string_view f, const A&... args) {
  ostringstream out;
  auto put = [&](const auto& arg) {
    auto at = f.find("{}");
    if (at == string_view::npos) return;
    out << f.substr(0, at) << arg;
    f.remove_prefix(at + 2);
  };
  (put(args), ...);
  out << f;
  return out.str();
}
} // namespace std
#endif

/* mlx-c is written for MLX 0.32.2. These two functions have since gained an argument in the middle; the overloads give
   it its default. They can go once mlx-sys follows. */
#include "mlx/fast.h"
#include "mlx/ops.h"
namespace mlx::core {
inline array gather_qmm(const array& x, const array& w, const array& scales, const std::optional<array>& biases,
                        std::optional<array> lhs_indices, std::optional<array> rhs_indices, bool transpose,
                        std::optional<int> group_size, std::optional<int> bits, const std::string& mode,
                        bool sorted_indices, StreamOrDevice stream) {
  const std::optional<array> no_global_scale;
  return gather_qmm(x, w, scales, biases, lhs_indices, rhs_indices, transpose, group_size, bits, mode, no_global_scale,
                    sorted_indices, stream);
}
namespace fast {
inline array scaled_dot_product_attention(const array& queries, const array& keys, const array& values, float scale,
                                          const std::string& mask_mode, std::optional<array> mask,
                                          const std::optional<array>& sinks, bool force_fused, StreamOrDevice stream) {
  const int no_window = -1;
  return scaled_dot_product_attention(queries, keys, values, scale, no_window, mask_mode, mask, sinks, force_fused,
                                      stream);
}
} // namespace fast
} // namespace mlx::core
#endif
