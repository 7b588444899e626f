// Metal's barriers, SIMD operations and 8x8 matrices. Unlike on a GPU, every lane must take part in each.
#pragma once
#include "metal_math.h"

#define SHIM_LINE int line = __builtin_LINE()

namespace shim {
template <class T> T from_lane(T value, unsigned source, int line) {
  T taken;
  Shuffle mine{&value, &taken, sizeof(T), source};
  meet(&mine, shuffle, line);
  return taken;
}

// Where this lane's two elements of a matrix lie, from its first.
template <class T> ulong2 element_offsets(const T* first, ulong stride, bool is_transposed, int line) {
  Tile tile{first, stride, is_transposed};
  meet(&tile, expect_same_tile, line);
  const ulong row = row_of(lane()), column = column_of(lane());
  if (is_transposed) return {column * stride + row, (column + 1) * stride + row};
  return {row * stride + column, row * stride + column + 1};
}
}  // namespace shim

namespace metal {
enum class mem_flags : unsigned { mem_none = 0, mem_device = 1, mem_threadgroup = 2 };
inline mem_flags operator|(mem_flags a, mem_flags b) { return mem_flags(uint(a) | uint(b)); }
inline void threadgroup_barrier(mem_flags flags, SHIM_LINE) { shim::barrier(true, uint(flags), line); }
inline void simdgroup_barrier(mem_flags flags, SHIM_LINE) { shim::barrier(false, uint(flags), line); }

// Combines the values of each `width` neighbouring lanes.
#define SHIM_REDUCTION(name, width, formula)                                    \
  template <class T> T name(T value, SHIM_LINE) {                               \
    const shim::Combine combine = [](void** values) {                           \
      for (unsigned first = 0; first < shim::LANES; first += width) {           \
        T a = *(T*)values[first];                                               \
        for (unsigned i = first + 1; i < first + width; i++) {                  \
          const T b = *(T*)values[i];                                           \
          a = formula;                                                          \
        }                                                                       \
        for (unsigned i = first; i < first + width; i++) *(T*)values[i] = a;    \
      }                                                                         \
    };                                                                          \
    shim::meet(&value, combine, line);                                          \
    return value;                                                               \
  }
SHIM_REDUCTION(simd_sum, 32, a + b)
SHIM_REDUCTION(simd_max, 32, max(a, b))
SHIM_REDUCTION(simd_min, 32, min(a, b))
SHIM_REDUCTION(simd_any, 32, a || b)
SHIM_REDUCTION(simd_all, 32, a && b)
SHIM_REDUCTION(quad_sum, 4, a + b)

#define SHIM_SHUFFLE(name, source)                          \
  template <class T> T name(T value, ushort n, SHIM_LINE) { \
    [[maybe_unused]] const unsigned me = shim::lane();      \
    return shim::from_lane(value, source, line);            \
  }
SHIM_SHUFFLE(simd_shuffle, n)
SHIM_SHUFFLE(simd_broadcast, n)
SHIM_SHUFFLE(simd_shuffle_xor, me ^ n)
SHIM_SHUFFLE(simd_shuffle_down, me + n < shim::LANES ? me + n : me)
SHIM_SHUFFLE(simd_shuffle_up, me >= n ? me - n : me)

// ---- Matrices. Products are summed in f32, whatever the type.

template <class T, int ROWS = 8, int COLUMNS = 8> struct simdgroup_matrix {
  static_assert(ROWS == 8 && COLUMNS == 8);
  vec<T, 2> elements;

  simdgroup_matrix() = default;
  explicit simdgroup_matrix(T diagonal) {
    const unsigned row = shim::row_of(shim::lane()), column = shim::column_of(shim::lane());
    elements = {row == column ? diagonal : T(0), row == column + 1 ? diagonal : T(0)};
  }
  vec<T, 2>& thread_elements() { return elements; }
  const vec<T, 2>& thread_elements() const { return elements; }
};
using simdgroup_float8x8 = simdgroup_matrix<float>;
using simdgroup_half8x8 = simdgroup_matrix<float16_t>;
using simdgroup_bfloat8x8 = simdgroup_matrix<bfloat16_t>;

template <class T, int ROWS = 8, int COLUMNS = 8>
simdgroup_matrix<T, ROWS, COLUMNS> make_filled_simdgroup_matrix(T value) {
  simdgroup_matrix<T, ROWS, COLUMNS> matrix;
  matrix.elements = value;
  return matrix;
}

template <class T>
void simdgroup_load(simdgroup_matrix<T>& matrix, const T* from, ulong stride = 8, ulong2 origin = 0,
                    bool is_transposed = false, SHIM_LINE) {
  from += origin.y * stride + origin.x;
  const ulong2 at = shim::element_offsets(from, stride, is_transposed, line);
  matrix.elements = {from[at.x], from[at.y]};
}

template <class T>
void simdgroup_store(simdgroup_matrix<T> matrix, T* to, ulong stride = 8, ulong2 origin = 0, bool is_transposed = false,
                     SHIM_LINE) {
  to += origin.y * stride + origin.x;
  const ulong2 at = shim::element_offsets(to, stride, is_transposed, line);
  to[at.x] = matrix.elements.x;
  to[at.y] = matrix.elements.y;
}

template <class D, class A, class B, class C>
void simdgroup_multiply_accumulate(simdgroup_matrix<D>& d, simdgroup_matrix<A> a, simdgroup_matrix<B> b,
                                   simdgroup_matrix<C> c, SHIM_LINE) {
  shim::Fragments mine{{float(a.elements.x), float(a.elements.y)},
                       {float(b.elements.x), float(b.elements.y)},
                       {float(c.elements.x), float(c.elements.y)}};
  shim::meet(&mine, shim::multiply, line);
  d.elements = {mine.c[0], mine.c[1]};
}

template <class D, class A, class B>
void simdgroup_multiply(simdgroup_matrix<D>& d, simdgroup_matrix<A> a, simdgroup_matrix<B> b, SHIM_LINE) {
  simdgroup_multiply_accumulate(d, a, b, make_filled_simdgroup_matrix(0.0f), line);
}
}  // namespace metal
