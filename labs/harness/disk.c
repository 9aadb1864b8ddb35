// A slow disk: a library for LD_PRELOAD that counts, delays and stalls fsync and fdatasync.
//
// SLOW_DISK names a file with the three numbers below, which another process reads and changes at
// any time. Reads and writes meet the page cache as usual.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { SECOND_NS = 1000000000 };

static volatile struct {
    // How long each sync takes.
    int64_t sync_ns;
    // No sync ends before this time of CLOCK_MONOTONIC.
    int64_t stalled_until_ns;
    // How many have begun.
    int64_t syncs;
} *disk;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("SLOW_DISK");
    int file = path ? open(path, O_RDWR) : -1;
    if (file < 0) return;
    void *shared = mmap(NULL, sizeof *disk, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared != MAP_FAILED) disk = shared;
    close(file);
}

static int64_t now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * SECOND_NS + time.tv_nsec;
}

static int slowly(long call, int file) {
    if (disk) {
        __atomic_add_fetch(&disk->syncs, 1, __ATOMIC_RELAXED);
        for (int64_t end = now() + disk->sync_ns;;) {
            if (disk->stalled_until_ns > end) end = disk->stalled_until_ns;
            if (now() >= end) break;
            struct timespec until = {end / SECOND_NS, end % SECOND_NS};
            clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
        }
    }
    return syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
