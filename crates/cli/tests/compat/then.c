/*
 * Lies before the C library of a node, so that a stored folder is used as if it had just been made.
 * Passes, invitations and messages expire, and a voter does not vote with a copy of its file.
 */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The calendar is CLOCK_SHIFT seconds ahead. */
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    const char *shift = getenv("CLOCK_SHIFT");
    if (result == 0 && clock == CLOCK_REALTIME && shift) time->tv_sec += atoll(shift);
    return result;
}

/* Every file was created at second BIRTH_TIME. */
int statx(int folder, const char *path, int flags, unsigned mask, struct statx *status) {
    int result = syscall(SYS_statx, folder, path, flags, mask, status);
    const char *birth = getenv("BIRTH_TIME");
    if (result == 0 && birth) {
        status->stx_mask |= STATX_BTIME;
        status->stx_btime = (struct statx_timestamp){.tv_sec = atoll(birth)};
    }
    return result;
}
