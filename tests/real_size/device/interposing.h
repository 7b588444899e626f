// Access to the functions of MLX that the device replaces.
#pragma once

#include <dlfcn.h>

// Returns MLX's own function with the symbol of the given one.
template <typename Function>
Function replaced(Function own) {
  Dl_info info;
  dladdr(reinterpret_cast<void*>(own), &info);
  return reinterpret_cast<Function>(dlsym(RTLD_NEXT, info.dli_sname));
}
