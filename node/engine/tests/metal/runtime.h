// The calls between an emulated kernel (metal_shim.h) and the runtime (the .cpp files).
//
// It includes nothing: the C library's names and integer types differ from Metal's, and between systems.
#pragma once

namespace shim {
constexpr unsigned LANES = 32, MAX_BUFFERS = 31;

struct Size { unsigned x, y, z; };

// A kernel's arguments. The names are Metal's attributes.
struct Thread {
  Size thread_position_in_grid, thread_position_in_threadgroup, threadgroup_position_in_grid;
  Size threads_per_grid, threads_per_threadgroup, threadgroups_per_grid;
  unsigned thread_index_in_threadgroup, thread_index_in_simdgroup, simdgroup_index_in_threadgroup;
  unsigned simdgroups_per_threadgroup, threads_per_simdgroup;
  void* buffers[MAX_BUFFERS];
};

// Generated for each kernel.
void run_thread(const Thread& arguments);

// Reports a fault and ends the program. The text begins with the fault's kind.
[[noreturn, gnu::format(printf, 1, 2)]] void fail(const char* format, ...);

// Threadgroup memory of one declaration. Races are tracked for each item.
void* shared(const char* name, unsigned declaration, unsigned long count, unsigned long item_bytes);

// ---- SIMD groups

// Gets each lane's value once all lanes have arrived, and leaves the results in them.
using Combine = void (*)(void** values);

unsigned lane();
void meet(void* value, Combine combine, int line);
void barrier(bool whole_group, unsigned flags, int line);

struct Shuffle { const void* given; void* taken; unsigned bytes, source; };
void shuffle(void** shuffles);

// Where an 8x8 matrix lies in memory. All lanes must name the same.
struct Tile { const void* first; unsigned long stride; bool is_transposed; };
void expect_same_tile(void** tiles);

// A lane's two elements of each matrix in `c += a * b`.
struct Fragments { float a[2], b[2], c[2]; };
void multiply(void** fragments);

// A lane holds (row, column) and (row, column + 1) of an 8x8 matrix. Apple does not document this layout, but MLX's own
// products rely on it.
constexpr unsigned row_of(unsigned lane) { return (lane >> 1 & 3) | (lane >> 2 & 4); }
constexpr unsigned column_of(unsigned lane) { return (lane << 1 & 2) | (lane >> 1 & 4); }

// ---- 16-bit floats

unsigned short to_bfloat(float number);
unsigned short to_half(float number);
float from_half(unsigned short bits);
inline float from_bfloat(unsigned short bits) { return __builtin_bit_cast(float, unsigned(bits) << 16); }
}  // namespace shim
