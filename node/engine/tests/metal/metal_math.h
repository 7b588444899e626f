// Metal's functions of numbers. `fast` is as exact as `precise` here.
#pragma once
#include "metal_types.h"

#define INFINITY __builtin_inff()
#define NAN __builtin_nanf("")
#define FLT_MAX __FLT_MAX__
#define FLT_MIN __FLT_MIN__
#define M_LOG2E_F 1.44269504f
#define M_LN2_F 0.69314718f

namespace metal {
#define SHIM_UNARY(name, formula)                         \
  inline float name(float x) { return formula; }          \
  template <class T, int N> vec<T, N> name(vec<T, N> v) { \
    for (int i = 0; i < N; i++) v[i] = T(name(v[i]));     \
    return v;                                             \
  }
#define SHIM_LIBM(name) SHIM_UNARY(name, __builtin_##name##f(x))
// Arguments of different types do not compile; in Metal they are ambiguous.
#define SHIM_BINARY(name, formula)                                   \
  template <class T> T name(T a, T b) { return T(formula); }         \
  template <class T, int N> vec<T, N> name(vec<T, N> a, vec<T, N> b) { \
    for (int i = 0; i < N; i++) a[i] = name(a[i], b[i]);             \
    return a;                                                        \
  }

inline namespace precise {
SHIM_LIBM(exp) SHIM_LIBM(exp2) SHIM_LIBM(log) SHIM_LIBM(log2) SHIM_LIBM(sqrt) SHIM_LIBM(tanh)
SHIM_LIBM(sin) SHIM_LIBM(cos) SHIM_LIBM(floor) SHIM_LIBM(ceil) SHIM_LIBM(round) SHIM_LIBM(rint) SHIM_LIBM(fabs)
SHIM_UNARY(abs, __builtin_fabsf(x))
SHIM_UNARY(rsqrt, 1.0f / __builtin_sqrtf(x))
// They return the number that is not NaN.
SHIM_BINARY(max, a < b || a != a ? b : a)
SHIM_BINARY(min, b < a || a != a ? b : a)
SHIM_BINARY(fmax, max(a, b))
SHIM_BINARY(fmin, min(a, b))
SHIM_BINARY(divide, a / b)
SHIM_BINARY(pow, __builtin_powf(a, b))

inline int abs(int x) { return x < 0 ? -x : x; }
inline bool isnan(float x) { return __builtin_isnan(x); }
inline bool isinf(float x) { return __builtin_isinf(x); }
inline bool isfinite(float x) { return __builtin_isfinite(x); }
template <class T> T fma(T a, T b, T c) { return a * b + c; }
template <class T> T clamp(T x, T low, T high) { return min(max(x, low), high); }
template <class T> T select(T no, T yes, bool which) { return which ? yes : no; }
}  // namespace precise
namespace fast = precise;

template <class T, int N> T dot(vec<T, N> a, vec<T, N> b) {
  T sum = T(0);
  for (int i = 0; i < N; i++) sum += a[i] * b[i];
  return sum;
}

template <class T> T extract_bits(T x, uint offset, uint bits) {
  static_assert(T(-1) > 0, "signs are not extended");
  if (offset + bits > 8 * sizeof(T)) shim::fail("out of bounds: %u bits from bit %u", bits, offset);
  return bits ? T(ulong(x) >> offset & (~0ul >> (64 - bits))) : 0;
}
}  // namespace metal

// MLX defines it before every kernel.
inline float log1p(float x) { return __builtin_log1pf(x); }
