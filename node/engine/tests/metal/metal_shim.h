// The part of Metal's language that our kernels use, as C++ for a CPU.
//
// A kernel is compiled with -fsanitize=thread, but not linked to that sanitizer: regions.cpp supplies the hooks, and so
// sees each load and store. Not modelled: atomics, fast math, the thread limit that a kernel's registers set, and
// address spaces other than that of small inputs, which clang checks with opencl_shim.h.
// The item just past a private array goes unnoticed if it is only passed by reference.
#pragma once
#include "metal_simd.h"

// MLX puts this before every kernel.
using namespace metal;

namespace shim {
template <class T> constexpr ulong SCALAR_BYTES = sizeof(T);
template <class T, ulong N> constexpr ulong SCALAR_BYTES<T[N]> = SCALAR_BYTES<T>;
template <class T, int N, bool P> constexpr ulong SCALAR_BYTES<Vector<T, N, P>> = sizeof(T);

// What the declaration of a threadgroup array is rewritten to.
template <class T> T& shared_as(const char* name, unsigned declaration) {
  return *(T*)shared(name, declaration, sizeof(T) / SCALAR_BYTES<T>, SCALAR_BYTES<T>);
}

// An input that MLX passes in the `constant` space. As in Metal, no `device` pointer can be made of it.
template <class T> struct ConstantPointer {
  const T* first;
  const T& operator[](long index) const { return first[index]; }
  const T& operator*() const { return *first; }
  ConstantPointer operator+(long distance) const { return {first + distance}; }
};

inline uint attribute(uint number) { return number; }
inline uint3 attribute(Size size) { return {size.x, size.y, size.z}; }
}  // namespace shim

#define METAL_FUNC inline
#define device
#define constant
#define thread
#define threadgroup
// Keywords in Metal, so nothing may have their names.
#define half ::float16_t
#define bfloat ::bfloat16_t
#pragma GCC poison double kernel vertex fragment
