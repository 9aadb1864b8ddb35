// `session MODE PROGRAM...` runs a program in a new session, until standard input closes.
//
//   terminal     The session has a terminal with `stty tostop`. Standard input is typed there, and
//                what it shows is copied to standard output. In the end, it hangs up.
//   plain        There is no terminal and no input. In the end, the process group is killed.
//   broken-pipe  The same, and both outputs are a pipe whose reader has gone.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <termios.h>
#include <unistd.h>

static int must(int result, const char *what) {
    if (result < 0) err(1, "%s", what);
    return result;
}

static void attach_terminal(int master) {
    // The first terminal that a session leader opens becomes its controlling terminal.
    int terminal = must(open(ptsname(master), O_RDWR | O_CLOEXEC), "open the terminal");
    for (int fd = 0; fd <= 2; fd++) dup2(terminal, fd);

    struct termios settings;
    must(tcgetattr(terminal, &settings), "tcgetattr");
    settings.c_lflag |= TOSTOP;
    must(tcsetattr(terminal, TCSANOW, &settings), "tcsetattr");
}

static void break_outputs(void) {
    int ends[2];
    must(pipe2(ends, O_CLOEXEC), "pipe");
    dup2(ends[1], 1);
    dup2(ends[1], 2);
}

// Returns 0 at the end of `from`.
static int copy(int from, int to) {
    char buffer[4096];
    ssize_t length = read(from, buffer, sizeof buffer);
    return length > 0 && write(to, buffer, length) == length;
}

int main(int count, char **words) {
    if (count < 3) errx(2, "usage: session MODE PROGRAM...");

    // After a Ctrl-C for the tests, this process still has to end the session.
    must(setsid(), "setsid");

    int master = -1;
    if (strcmp(words[1], "terminal") == 0) {
        master = must(posix_openpt(O_RDWR | O_NOCTTY | O_CLOEXEC), "posix_openpt");
        must(unlockpt(master), "unlockpt");
    }

    pid_t leader = must(fork(), "fork");
    if (leader == 0) {
        // Whoever has started the tests may ignore signals, including those of job control.
        for (int number = 1; number < NSIG; number++) signal(number, SIG_DFL);

        must(setsid(), "setsid");
        dup2(must(open("/dev/null", O_RDONLY | O_CLOEXEC), "/dev/null"), 0);
        dup2(1, 2);
        if (master >= 0) attach_terminal(master);
        if (strcmp(words[1], "broken-pipe") == 0) break_outputs();
        must(execvp(words[2], words + 2), words[2]);
    }

    struct pollfd sources[] = {{0, POLLIN, 0}, {master, POLLIN, 0}};
    for (;;) {
        must(poll(sources, 2, -1), "poll");
        if (sources[0].revents && !copy(0, master)) break;
        if (sources[1].revents && !copy(master, 1)) break;
    }

    if (master >= 0) {
        close(master);
    } else {
        kill(-leader, SIGKILL);
    }
    must(waitpid(leader, NULL, 0), "waitpid");
    return 0;
}
