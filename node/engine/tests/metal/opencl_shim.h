// The part of Metal's language that our kernels use, as C++ for OpenCL, which has the same four address spaces.
//
// Kernels are only parsed with it, so functions need no bodies. Conversions and shapes of matrices are left to the
// emulator (metal_shim.h).
#define METAL_FUNC inline
#define device __global
#define constant __constant
#define threadgroup __local
#define thread __private

typedef unsigned char uint8_t;
typedef unsigned short ushort, uint16_t;
typedef unsigned uint, uint32_t;
typedef int int32_t;
typedef long int64_t;
typedef short bfloat16_t, float16_t;
typedef uint uint3 __attribute__((ext_vector_type(3)));
typedef float float2 __attribute__((ext_vector_type(2)));

// OpenCL's vectors have no constructors.
float2 make_float2(float, float = 0);
#define float2(...) make_float2(__VA_ARGS__)

namespace metal {
enum class mem_flags { mem_threadgroup };
void threadgroup_barrier(mem_flags);

int min(int, int);
float max(float, float);
float simd_sum(float);
float simd_shuffle_xor(float, ushort);

namespace precise {
float exp(float);
float rsqrt(float);
}  // namespace precise

namespace fast {
float exp2(float);
}

// A lane holds two elements of a matrix.
typedef float2 simdgroup_float8x8;
#define thread_elements() xy
template <class, int, int> simdgroup_float8x8 make_filled_simdgroup_matrix(float);
void simdgroup_multiply_accumulate(thread simdgroup_float8x8&, simdgroup_float8x8, simdgroup_float8x8, simdgroup_float8x8);
}  // namespace metal

// MLX puts these before every kernel.
using namespace metal;
float log1p(float);
