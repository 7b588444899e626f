#ifdef __APPLE__
#define _XOPEN_SOURCE 700  // for ucontext.h
#define _DARWIN_C_SOURCE
#endif
#include "threads.h"

#include <setjmp.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <ucontext.h>

namespace shim {
Schedule schedule;

namespace {
enum Wait { END, SIMD_OP, SIMD_BARRIER, GROUP_BARRIER };
struct Stop {
  Wait wait;
  int line;
  unsigned flags;
  Combine combine;
  bool operator==(const Stop&) const = default;
};
struct Fiber { jmp_buf context; Stop stop; };

Fiber fibers[MAX_THREADS];
void* lane_values[LANES];
jmp_buf scheduler;
Thread common;  // the arguments that a threadgroup's threads share
bool has_started;

unsigned volume(Size size) { return size.x * size.y * size.z; }
Size position(unsigned i, Size in) { return {i % in.x, i / in.x % in.y, i / in.x / in.y}; }

// Unlike swapcontext, these make no system call.
[[gnu::noinline]] void switch_to(jmp_buf to, jmp_buf from) {
  if (!_setjmp(from)) _longjmp(to, 1);
}

// Passes on to the next lane, and from the last to the scheduler.
void stop_at(Stop stop, void* value = nullptr) {
  Fiber& fiber = fibers[schedule.index];
  fiber.stop = stop;
  lane_values[lane()] = value;
  const bool is_last = !has_started || lane() == LANES - 1;
  switch_to(is_last ? scheduler : fibers[++schedule.index].context, fiber.context);
}

// A fiber runs the thread of its index in one threadgroup after the other.
void fiber_main() {
  for (;;) {
    stop_at({END, 0, 0, nullptr});
    Thread thread = common;  // on the stack, where reads are not checked
    const Size at = thread.threadgroup_position_in_grid, size = thread.threads_per_threadgroup;
    const Size local = thread.thread_position_in_threadgroup = position(schedule.index, size);
    thread.thread_position_in_grid = {at.x * size.x + local.x, at.y * size.y + local.y, at.z * size.z + local.z};
    thread.thread_index_in_threadgroup = schedule.index;
    thread.thread_index_in_simdgroup = lane();
    thread.simdgroup_index_in_threadgroup = schedule.index / LANES;
    run_thread(thread);
  }
}

void start_fiber(unsigned index) {
  ucontext_t start;
  getcontext(&start);
  start.uc_stack.ss_sp = schedule.stacks + index * STACK_BYTES;
  start.uc_stack.ss_size = STACK_BYTES;
  start.uc_link = nullptr;
  makecontext(&start, fiber_main, 0);
  schedule.index = index;
  if (!_setjmp(scheduler)) setcontext(&start);
}

void expect_same_stop(unsigned a, unsigned b, const char* scope) {
  const Stop &first = fibers[a].stop, &second = fibers[b].stop;
  if (first == second) return;
  const char* names[] = {"the end", "a SIMD operation", "a SIMD barrier", "a barrier"};
  fail("divergent %s: thread %u is at %s (line %d), thread %u at %s (line %d)", scope, a, names[first.wait], first.line,
       b, names[second.wait], second.line);
}

void pass(Order& order, unsigned flags) {
  order.waited = ++schedule.now;
  if (flags >> DEVICE & 1) order.flushed[DEVICE] = schedule.now;
  if (flags >> GROUP & 1) order.flushed[GROUP] = schedule.now;
}

// Runs one SIMD group up to the next barrier of the threadgroup, or to its end.
void run_simd_group(unsigned first) {
  for (;;) {
    schedule.index = first;
    schedule.is_in_thread = true;
    switch_to(fibers[first].context, scheduler);
    schedule.is_in_thread = false;
    for (unsigned i = 1; i < LANES; i++) expect_same_stop(first, first + i, "SIMD group");
    const Stop stop = fibers[first].stop;
    if (stop.wait == END || stop.wait == GROUP_BARRIER) return;
    if (stop.combine) stop.combine(lane_values);
    // After a SIMD operation all lanes have done their reads, but their writes need not be visible.
    pass(schedule.simd_orders[first / LANES], stop.flags);
  }
}

void run_threadgroup(unsigned threads) {
  do {
    for (unsigned first = 0; first < threads; first += LANES) {
      run_simd_group(first);
      expect_same_stop(0, first, "threadgroup");
    }
    pass(schedule.group_order, fibers[0].stop.flags);
  } while (fibers[0].stop.wait != END);
}
}  // namespace

void run_grid(Size grid, Size group, void* const* buffers, void (*before_group)()) {
  const unsigned threads = volume(group);
  if (threads == 0 || threads > MAX_THREADS || threads % LANES) fail("bad launch: %u threads in a group", threads);
  // Metal would shrink the last group, but CUDA runs it whole.
  if (grid.x % group.x || grid.y % group.y || grid.z % group.z) fail("bad launch: the grid is no multiple of the group");
  const Size groups = {grid.x / group.x, grid.y / group.y, grid.z / group.z};
  common.threads_per_grid = grid;
  common.threads_per_threadgroup = group;
  common.threadgroups_per_grid = groups;
  common.simdgroups_per_threadgroup = threads / LANES;
  common.threads_per_simdgroup = LANES;
  memcpy(common.buffers, buffers, sizeof common.buffers);

  schedule.stacks = (char*)malloc(MAX_THREADS * STACK_BYTES);
  for (unsigned i = 0; i < threads; i++) start_fiber(i);
  has_started = true;
  pass(schedule.group_order, ~0u);
  for (schedule.group = 0; schedule.group < volume(groups); schedule.group++) {
    common.threadgroup_position_in_grid = position(schedule.group, groups);
    before_group();
    run_threadgroup(threads);
  }
}

void fail(const char* format, ...) {
  va_list arguments;
  va_start(arguments, format);
  vfprintf(stderr, format, arguments);
  va_end(arguments);
  if (schedule.is_in_thread) fprintf(stderr, " (thread %u of group %u)", schedule.index, schedule.group);
  _Exit(1);
}

unsigned lane() { return schedule.index % LANES; }

void meet(void* value, Combine combine, int line) { stop_at({SIMD_OP, line, 0, combine}, value); }

void barrier(bool whole_group, unsigned flags, int line) {
  stop_at({whole_group ? GROUP_BARRIER : SIMD_BARRIER, line, flags, nullptr});
}
}  // namespace shim
