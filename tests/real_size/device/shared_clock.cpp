// Holds the clocks of several simulated devices to one modelled time, which `shared_clock.py` advances. The file
// PACE_FILE has doubles: that time and its speed, and then for each device the end of its work and whether it is busy.
// PACE_INDEX is the number of this device.
#include <fcntl.h>
#include <sys/mman.h>

#define advance_clock advance_own_clock
#define syscall device_syscall
#include "clock.cpp"
#undef advance_clock
#undef syscall

namespace {

constexpr size_t FILE_BYTES = 4096;
// From this speed on, no device waits.
constexpr double UNPACED_SPEED = 100;
// Modelled time by which a device may be ahead, so that it does not sleep after each launch.
constexpr double MAX_LEAD_S = 0.03;

struct Device {
  double work_ends_s, is_busy;
};

struct Clock {
  double now_s, speed;
  Device devices[];
};

volatile Clock& shared_clock() {
  static void* const memory = mmap(nullptr, FILE_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, open(getenv("PACE_FILE"), O_RDWR), 0);
  return *static_cast<volatile Clock*>(memory);
}

volatile Device& own_device() {
  static const int index = atoi(getenv("PACE_INDEX"));
  return shared_clock().devices[index];
}

}  // namespace

void advance_clock(double seconds) {
  volatile Clock& clock = shared_clock();
  volatile Device& own = own_device();
  advance_own_clock(seconds);
  own.work_ends_s = own.work_ends_s + seconds;

  while (clock.now_s < own.work_ends_s - MAX_LEAD_S && clock.speed < UNPACED_SPEED) {
    usleep(std::clamp((own.work_ends_s - clock.now_s) / clock.speed, 0.001, 0.05) * 1e6);
  }
}

// The engine is idle while its main thread is in a timed wait. The shared time then passes without it.
extern "C" long syscall(long number, ...) noexcept {
  long arguments[6];
  va_list list;
  va_start(list, number);
  for (long& argument : arguments) argument = va_arg(list, long);
  va_end(list);

  const bool is_timed_wait = number == SYS_futex && (arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3] != 0;
  const bool idles = is_timed_wait && gettid() == getpid();
  if (idles) own_device().is_busy = 0;
  const long result = device_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);

  if (idles) {
    volatile Device& own = own_device();
    own.work_ends_s = std::max<double>(+own.work_ends_s, +shared_clock().now_s);
    own.is_busy = 1;
  }
  return result;
}
