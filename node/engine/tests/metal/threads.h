// Runs a kernel's threads as coroutines, and tells which of their memory accesses are ordered.
#pragma once
#include <stddef.h>
#include <stdint.h>

#include "runtime.h"

namespace shim {
// Metal allows 1,024 threads, but an M2 may refuse more than 448 to a kernel with many registers.
constexpr unsigned MAX_THREADS = 448;
constexpr size_t STACK_BYTES = 128 << 10;

enum Space { DEVICE, GROUP };  // the bits of mem_flags

// Threads are numbered `group * MAX_THREADS + index`. Time 0 means never.
struct Access { unsigned thread, time; };

// When threads last waited for each other, and when their writes last became visible.
struct Order { unsigned waited, flushed[2]; };

// The scheduler's state, which each memory access consults.
struct Schedule {
  bool is_in_thread;
  unsigned group, index, now;
  Order group_order, simd_orders[MAX_THREADS / LANES];
  char* stacks;

  Access access() const { return {group * MAX_THREADS + index, now}; }

  bool is_on_stack(const void* address) const {
    return uintptr_t(address) - uintptr_t(stacks) < MAX_THREADS * STACK_BYTES;
  }

  // Whether the running thread sees an earlier write.
  bool sees(Access write, Space space) const {
    return is_before(write, group_order.flushed[space], simd_orders[index / LANES].flushed[space]);
  }

  // Whether the running thread has waited for an earlier read.
  bool follows(Access read) const { return is_before(read, group_order.waited, simd_orders[index / LANES].waited); }

  bool is_before(Access earlier, unsigned group_time, unsigned simd_time) const {
    const unsigned me = access().thread;
    if (earlier.time == 0 || earlier.thread == me) return true;
    if (earlier.thread / MAX_THREADS != group) return false;
    if (earlier.thread / LANES == me / LANES && earlier.time < simd_time) return true;
    return earlier.time < group_time;
  }
};
extern Schedule schedule;

// `grid` counts threads.
void run_grid(Size grid, Size group, void* const* buffers, void (*before_group)());
}  // namespace shim
