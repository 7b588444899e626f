// Preloaded on Linux into the engine's tests and into the engines that tests start. It saves two thirds of the
// processor time of a tiny model, and changes no result.
//
// MLX 0.32's `is_main_thread` asks the kernel for the ids of the process and of the thread at every operation. Their
// cache here can go once MLX has its own.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sched.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { MAX_SYSCALL_ARGUMENTS = 6 };

// Programs that a test starts may fork, after which the cached ids would be wrong.
__attribute__((constructor)) static void spare_children(void) { unsetenv("LD_PRELOAD"); }

// MLX hands each operation to a thread, which would preempt its caller every time under the default policy.
__attribute__((constructor)) static void schedule_as_batch(void) {
    sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0});
}

long syscall(long number, ...) {
    static __thread long (*next)(long, ...);
    static __thread long thread_id;
    if (!next) next = dlsym(RTLD_NEXT, "syscall");

    if (number == SYS_gettid) {
        if (!thread_id) thread_id = next(number);
        return thread_id;
    }

    long arguments[MAX_SYSCALL_ARGUMENTS];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < MAX_SYSCALL_ARGUMENTS; i++) arguments[i] = va_arg(list, long);
    va_end(list);
    return next(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}

pid_t getpid(void) {
    static __thread pid_t process_id;
    if (!process_id) process_id = (pid_t)syscall(SYS_getpid);
    return process_id;
}
