// Metal's scalars and vectors. Vectors have no swizzles and no comparisons.
#pragma once
#include "runtime.h"

using int8_t = signed char;
using int16_t = short;
using int32_t = int;
using int64_t = long;
using uchar = unsigned char;
using ushort = unsigned short;
using uint = unsigned;
using ulong = unsigned long;
using uint8_t = uchar;
using uint16_t = ushort;
using uint32_t = uint;
using uint64_t = ulong;
using size_t = ulong;

// Structs, because g++ 12 has no bf16. Metal too refuses to assign a float to a bfloat.
#define SHIM_ROUNDED(Type, op)                                                \
  friend Type operator op(Type a, Type b) { return Type(float(a) op float(b)); } \
  Type& operator op##=(Type other) { return *this = *this op other; }
#define SHIM_16_BITS(Type, format)                                                              \
  struct Type {                                                                                 \
    ushort bits;                                                                                \
    Type() = default;                                                                           \
    explicit Type(float number) : bits(shim::to_##format(number)) {}                            \
    operator float() const { return shim::from_##format(bits); }                                \
    friend Type operator-(Type a) { return Type(-float(a)); }                                   \
    SHIM_ROUNDED(Type, +) SHIM_ROUNDED(Type, -) SHIM_ROUNDED(Type, *) SHIM_ROUNDED(Type, /)     \
  };
SHIM_16_BITS(bfloat16_t, bfloat)
SHIM_16_BITS(float16_t, half)

template <class To, class From> To as_type(From from) { return __builtin_bit_cast(To, from); }

namespace shim {
template <class T, int N> struct Components;
template <class T> struct Components<T, 2> { T x, y; };
template <class T> struct Components<T, 3> { T x, y, z; };
template <class T> struct Components<T, 4> { T x, y, z, w; };

template <class T, int N, bool IS_PACKED>
struct alignas(sizeof(T) * (IS_PACKED ? 1 : N == 3 ? 4 : N)) Vector : Components<T, N> {
  Vector() = default;
  template <class U> requires requires(U scalar) { float(scalar); }
  Vector(U all) {
    for (int i = 0; i < N; i++) (*this)[i] = T(all);
  }
  template <class... U> requires(sizeof...(U) == N)
  Vector(U... each) : Components<T, N>{T(each)...} {}
  Vector(Vector<T, 2, false> low, Vector<T, 2, false> high) requires(N == 4) : Vector(low.x, low.y, high.x, high.y) {}
  template <class U, bool P> explicit(!__is_same(T, U)) Vector(Vector<U, N, P> other) {
    for (int i = 0; i < N; i++) (*this)[i] = T(other[i]);
  }

  T& operator[](int i) { return reinterpret_cast<T*>(this)[checked(i)]; }
  const T& operator[](int i) const { return reinterpret_cast<const T*>(this)[checked(i)]; }
  static int checked(int i) {
    if (i < 0 || i >= N) fail("out of bounds: component %d of a vector of %d", i, N);
    return i;
  }

  friend Vector operator-(Vector v) { return Vector(0) - v; }
#define SHIM_OPERATOR(op)                                              \
  friend Vector operator op(Vector a, Vector b) { return a op##= b; } \
  Vector& operator op##=(Vector b) {                                   \
    for (int i = 0; i < N; i++) (*this)[i] op##= b[i];                \
    return *this;                                                      \
  }
  SHIM_OPERATOR(+) SHIM_OPERATOR(-) SHIM_OPERATOR(*) SHIM_OPERATOR(/) SHIM_OPERATOR(%)
  SHIM_OPERATOR(&) SHIM_OPERATOR(|) SHIM_OPERATOR(^) SHIM_OPERATOR(<<) SHIM_OPERATOR(>>)
};
}  // namespace shim

namespace metal {
template <class T, int N> using vec = shim::Vector<T, N, false>;
template <class T, int N> using packed_vec = shim::Vector<T, N, true>;

template <class A, class B> constexpr bool is_same_v = __is_same(A, B);
}  // namespace metal

#define SHIM_VECTOR(name, T, N)       \
  using name##N = metal::vec<T, N>; \
  using packed_##name##N = metal::packed_vec<T, N>;
#define SHIM_VECTORS(name, T) SHIM_VECTOR(name, T, 2) SHIM_VECTOR(name, T, 3) SHIM_VECTOR(name, T, 4)
SHIM_VECTORS(float, float) SHIM_VECTORS(half, float16_t) SHIM_VECTORS(bfloat, bfloat16_t)
SHIM_VECTORS(char, int8_t) SHIM_VECTORS(short, short) SHIM_VECTORS(int, int) SHIM_VECTORS(long, long)
SHIM_VECTORS(uchar, uchar) SHIM_VECTORS(ushort, ushort) SHIM_VECTORS(uint, uint) SHIM_VECTORS(ulong, ulong)
