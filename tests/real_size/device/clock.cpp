// Replaces the monotonic clock. It advances by modelled computations and by the main thread's waits, and never by work
// of the host, so the engine sizes its chunks and slices alike on a fast and on a busy machine.
//
// NULL_METAL_IDLE names a file. When it appears with a number of seconds, timed waits end at once until that time has
// passed. Then the file is deleted.
#include "clock.h"

#include <dlfcn.h>
#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <ctime>

namespace {

constexpr long SECOND_NS = 1'000'000'000;
// Keeps the clock strictly increasing, and ends loops that poll it.
constexpr long READING_NS = 100;
// Real duration of a skipped wait, in which other threads catch up.
constexpr long SKIPPED_WAIT_NS = 500'000;

std::atomic<long> elapsed_ns{0};

long to_ns(const timespec& time) { return time.tv_sec * SECOND_NS + time.tv_nsec; }

timespec from_ns(long ns) { return {ns / SECOND_NS, ns % SECOND_NS}; }

int real_clock(clockid_t id, timespec* time) {
  static const auto real = reinterpret_cast<int (*)(clockid_t, timespec*)>(dlsym(RTLD_NEXT, "clock_gettime"));
  return real(id, time);
}

long real_ns() {
  timespec time;
  real_clock(CLOCK_MONOTONIC, &time);
  return to_ns(time);
}

long simulated_ns() {
  static const long start_ns = real_ns();
  return start_ns + elapsed_ns;
}

// Whether the test has asked for idle time that has not passed yet. Only the main thread calls it.
bool is_skipping() {
  static const char* const path = getenv("NULL_METAL_IDLE");
  static long until_ns = 0;
  if (until_ns == 0) {
    FILE* file = path ? fopen(path, "r") : nullptr;
    if (!file) return false;
    long seconds = 0;
    if (fscanf(file, "%ld", &seconds) != 1) seconds = 0;
    fclose(file);
    until_ns = simulated_ns() + seconds * SECOND_NS;
  }
  if (simulated_ns() < until_ns) return true;
  until_ns = 0;
  unlink(path);
  return false;
}

long real_syscall(long number, const long (&arguments)[6]) {
  static const auto real = reinterpret_cast<long (*)(long, ...)>(dlsym(RTLD_NEXT, "syscall"));
  return real(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}

// Waits on a futex until a time of the simulated clock.
long timed_wait(long (&arguments)[6]) {
  const bool is_main_thread = gettid() == getpid();
  const bool is_skipped = is_main_thread && is_skipping();
  const long timeout_ns = std::max(0L, to_ns(*reinterpret_cast<timespec*>(arguments[3])) - simulated_ns());
  const long began_ns = real_ns();
  const timespec deadline = from_ns(began_ns + (is_skipped ? std::min(timeout_ns, SKIPPED_WAIT_NS) : timeout_ns));
  arguments[3] = reinterpret_cast<long>(&deadline);
  const long result = real_syscall(SYS_futex, arguments);
  if (is_main_thread) {
    const bool has_timed_out = result < 0 && errno == ETIMEDOUT;
    elapsed_ns += has_timed_out ? timeout_ns : std::min(timeout_ns, real_ns() - began_ns);
  }
  return result;
}

}  // namespace

void advance_clock(double seconds) { elapsed_ns += static_cast<long>(seconds * SECOND_NS); }

extern "C" int clock_gettime(clockid_t id, timespec* time) noexcept {
  if (id != CLOCK_MONOTONIC) return real_clock(id, time);
  elapsed_ns += READING_NS;
  *time = from_ns(simulated_ns());
  return 0;
}

// Rust's channels and condition variables wait through this function, with a deadline on the monotonic clock.
extern "C" long syscall(long number, ...) noexcept {
  long arguments[6];
  va_list list;
  va_start(list, number);
  for (long& argument : arguments) argument = va_arg(list, long);
  va_end(list);
  const long operation = arguments[1];
  const bool is_timed_wait = number == SYS_futex && (operation & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET &&
                             !(operation & FUTEX_CLOCK_REALTIME) && arguments[3] != 0;
  return is_timed_wait ? timed_wait(arguments) : real_syscall(number, arguments);
}
