// Holds the simulated device's clock to the wall's, so that several simulated Macs can work side by side. A modelled
// second takes 1 / PACE_SPEED real ones. PACE_LOG gets the wall's time and the seconds of work so far, many times a second.
// While the file PACE_FREE exists, modelled time passes as fast as the host computes. While the file PACE_CRASH exists, a
// computation as long as a prompt's ends the process.
#define advance_clock advance_modelled_clock
#include "clock.cpp"
#undef advance_clock

void advance_clock(double seconds) {
  // Delays of a busy host up to this long are caught up with.
  constexpr long SLACK_NS = 150'000'000;
  constexpr double LOG_INTERVAL_S = 0.05;
  constexpr double CRASH_FROM_S = 0.2;
  static const double speed = atof(getenv("PACE_SPEED"));
  static FILE* const log = fopen(getenv("PACE_LOG"), "a");
  static const char* const free_path = getenv("PACE_FREE");
  static const char* const crash_path = getenv("PACE_CRASH");
  static long due_ns = 0;
  static double work_s = 0, logged_s = 0;

  if (crash_path && seconds / speed >= CRASH_FROM_S && access(crash_path, F_OK) == 0) _exit(EXIT_FAILURE);

  advance_modelled_clock(seconds);
  work_s += seconds / speed;
  const bool is_free = access(free_path, F_OK) == 0;
  due_ns = is_free ? real_ns() : std::max(due_ns, real_ns() - SLACK_NS) + static_cast<long>(seconds / speed * SECOND_NS);
  const timespec due = from_ns(due_ns);
  while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &due, nullptr) == EINTR) {}

  if (work_s - logged_s < LOG_INTERVAL_S) return;
  logged_s = work_s;
  fprintf(log, "%.3f %.3f\n", real_ns() / 1e9, work_s);
  fflush(log);
}
