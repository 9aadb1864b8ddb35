// Kills the process before its KILL_AT-th change of a file.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

static void count(void) {
    static int changes;
    if (__sync_add_and_fetch(&changes, 1) == atoi(getenv("KILL_AT"))) kill(getpid(), SIGKILL);
}

#define COUNTED(type, name, parameters, arguments) \
    type name parameters { count(); return ((type(*) parameters)dlsym(RTLD_NEXT, #name)) arguments; }

COUNTED(int, fsync, (int fd), (fd))
COUNTED(int, fdatasync, (int fd), (fd))
COUNTED(int, rename, (const char *a, const char *b), (a, b))
COUNTED(int, linkat, (int x, const char *a, int y, const char *b, int f), (x, a, y, b, f))
COUNTED(ssize_t, pwrite64, (int fd, const void *p, size_t n, off64_t at), (fd, p, n, at))
