/* Lies before the C library of a node: a disk that stalls or is full, and a kill at an operation. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void operate(void) {
    static atomic_int operations;
    const char *last = getenv("DISK_LAST_OPERATION");
    const char *stalled = getenv("DISK_STALLED_WHILE_THERE_IS");
    if (last && ++operations > atoi(last)) kill(getpid(), SIGKILL);
    while (stalled && access(stalled, F_OK) == 0) usleep(1000);
}

/* Nothing here loses its power, so nothing has to be synced. */
int fsync(int file) {
    const char *full = getenv("DISK_FULL_WHILE_THERE_IS");
    (void)file;
    operate();
    if (!full || access(full, F_OK) != 0) return 0;
    errno = ENOSPC;
    return -1;
}
int fdatasync(int file) { return fsync(file); }

int unlink(const char *path) {
    const char *stalled = getenv("DISK_STALLED_REMOVAL");
    if (stalled && strcmp(path, stalled) == 0) {
        fputs("{\"event\":\"removal stalled\"}\n", stderr);
        for (;;) pause();
    }
    operate();
    return unlinkat(AT_FDCWD, path, 0);
}
