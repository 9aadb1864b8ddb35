// Clocks that skip ahead: a library for LD_PRELOAD that shifts the wall and monotonic clocks.
//
// SKIPPED_TIME names a file with the offset in seconds, which another process raises at any time.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *skipped_s;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("SKIPPED_TIME");
    int file = path ? open(path, O_RDONLY) : -1;
    if (file < 0) return;
    void *shared = mmap(NULL, sizeof *skipped_s, PROT_READ, MAP_SHARED, file, 0);
    if (shared != MAP_FAILED) skipped_s = shared;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");

    int failed = real(clock, now);
    int skips = clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC || clock == CLOCK_BOOTTIME;
    if (!failed && skips && skipped_s) now->tv_sec += *skipped_s;
    return failed;
}

// Rust waits on a futex until a time of the monotonic clock, which the kernel has not shifted.
long syscall(long number, ...) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");

    long args[6];
    va_list given;
    va_start(given, number);
    for (int at = 0; at < 6; at++) args[at] = va_arg(given, long);
    va_end(given);

    struct timespec deadline;
    int waits = number == SYS_futex && (args[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET;
    if (waits && args[3] && skipped_s) {
        deadline = *(struct timespec *)args[3];
        deadline.tv_sec = deadline.tv_sec > *skipped_s ? deadline.tv_sec - *skipped_s : 0;
        args[3] = (long)&deadline;
    }
    return real(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
