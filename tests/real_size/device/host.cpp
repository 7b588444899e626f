// Preloaded into `pomona`, which then has the memory of a simulated Mac, and hashes only the start of sparse weights.
#include <dlfcn.h>
#include <sys/types.h>
#include <unistd.h>

#include <cerrno>
#include <climits>
#include <cstdlib>
#include <string>

namespace {

// Longer than any header, so that different models still get different digests.
constexpr off_t HASHED_BYTES = 1 << 20;

bool is_weight_file(int descriptor) {
  char path[PATH_MAX];
  const ssize_t length = readlink(("/proc/self/fd/" + std::to_string(descriptor)).c_str(), path, sizeof path);
  return length > 0 && std::string_view(path, length).ends_with(".safetensors");
}

}  // namespace

// Opens the file that SIMULATED_MEMINFO names in place of /proc/meminfo, and hides a container's limit.
extern "C" int open64(const char* path, int flags, mode_t mode) {
  static const auto real = reinterpret_cast<int (*)(const char*, int, ...)>(dlsym(RTLD_NEXT, "open64"));
  static const char* const meminfo = getenv("SIMULATED_MEMINFO");
  const std::string_view name = path;
  if (name.starts_with("/sys/fs/cgroup")) {
    errno = ENOENT;
    return -1;
  }
  return real(meminfo && name == "/proc/meminfo" ? meminfo : path, flags, mode);
}

extern "C" ssize_t read(int descriptor, void* buffer, size_t bytes) {
  static const auto real = reinterpret_cast<decltype(&read)>(dlsym(RTLD_NEXT, "read"));
  if (lseek(descriptor, 0, SEEK_CUR) >= HASHED_BYTES && is_weight_file(descriptor)) return 0;
  return real(descriptor, buffer, bytes);
}
