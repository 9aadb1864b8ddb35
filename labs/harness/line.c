// A network line with delay, loss, rates and a buffer, for kernels without netem.
//
// usage: line SEED NAMESPACE DEVICE NAMESPACE DEVICE
//
// It makes a tun device in each of the two network namespaces, and carries packets between them in
// their order. "Up" is the direction from the first to the second. The program ends with its
// standard input, and answers each command there with one line:
//
//   shape DELAY_MS JITTER_MS LOSS UP_MBIT DOWN_MBIT BUFFER_MS
//           Delay, jitter and loss apply to each direction. A rate of 0 has no limit. A packet that
//           would wait longer than BUFFER_MS for the rate is dropped.
//   fill    fills the buffer of the uplink, as a burst of another program does
//   count   prints the bytes and packets that were sent up, those that arrived down, and the
//           packets that a full buffer has dropped
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum { MTU = 1500, BATCH = 256 };

struct packet {
    struct packet *next;
    double due;
    size_t size;
    unsigned char bytes[];
};

struct count {
    long bytes, packets;
};

// Times are seconds of CLOCK_MONOTONIC.
struct direction {
    int from, to;
    struct packet *first, *last;
    double bytes_a_second;
    // When all that is in the buffer will have been sent.
    double free_at;
    struct count sent, arrived;
};

static struct direction up, down;
static double delay, jitter, loss, buffer;
static long overflows;

static _Noreturn void fail(const char *what) {
    perror(what);
    exit(1);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double later(double a, double b) { return a > b ? a : b; }

static void enqueue(struct direction *way, const unsigned char *bytes, size_t size) {
    double at = now();
    way->sent.bytes += size;
    way->sent.packets++;
    if (drand48() < loss) return;
    if (way->bytes_a_second) {
        if (way->free_at - at > buffer) {
            overflows++;
            return;
        }
        at = way->free_at = later(way->free_at, at) + size / way->bytes_a_second;
    }
    struct packet *packet = malloc(sizeof *packet + size);
    if (!packet) fail("malloc");
    *packet = (struct packet){.due = at + delay + jitter * (2 * drand48() - 1), .size = size};
    memcpy(packet->bytes, bytes, size);
    *(way->first ? &way->last->next : &way->first) = packet;
    way->last = packet;
}

static void receive(struct direction *way) {
    unsigned char bytes[MTU];
    ssize_t size;
    for (int i = 0; i < BATCH && (size = read(way->from, bytes, MTU)) > 0; i++)
        enqueue(way, bytes, size);
}

// Delivers the packets that are due. Returns the time until the next one, or an hour.
static double deliver(struct direction *way) {
    double at = now();
    while (way->first && way->first->due <= at) {
        struct packet *packet = way->first;
        if (write(way->to, packet->bytes, packet->size) > 0) {
            way->arrived.bytes += packet->size;
            way->arrived.packets++;
        }
        way->first = packet->next;
        free(packet);
    }
    return way->first ? way->first->due - at : 3600;
}

static void obey(const char *command) {
    double delay_ms, jitter_ms, share, up_mbit, down_mbit, buffer_ms;
    if (sscanf(command, "shape %lf %lf %lf %lf %lf %lf", &delay_ms, &jitter_ms, &share, &up_mbit,
               &down_mbit, &buffer_ms) == 6) {
        delay = delay_ms / 1e3;
        jitter = jitter_ms / 1e3;
        loss = share;
        buffer = buffer_ms / 1e3;
        up.bytes_a_second = up_mbit * 1e6 / 8;
        down.bytes_a_second = down_mbit * 1e6 / 8;
        puts("ok");
    } else if (!strcmp(command, "fill\n")) {
        up.free_at = later(up.free_at, now() + buffer);
        puts("ok");
    } else if (!strcmp(command, "count\n")) {
        printf("ok %ld %ld %ld %ld %ld\n", up.sent.bytes, up.sent.packets, down.arrived.bytes,
               down.arrived.packets, overflows);
    } else {
        puts("unknown command");
    }
}

static int open_tun(const char *namespace, const char *device) {
    char path[256];
    snprintf(path, sizeof path, "/run/netns/%s", namespace);
    int place = open(path, O_RDONLY);
    if (place < 0 || setns(place, CLONE_NEWNET)) fail(path);
    close(place);
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", device);
    int tun = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (tun < 0 || ioctl(tun, TUNSETIFF, &request)) fail("/dev/net/tun");
    return tun;
}

int main(int count, char **words) {
    if (count != 6) {
        fputs("usage: line SEED NAMESPACE DEVICE NAMESPACE DEVICE\n", stderr);
        return 2;
    }
    srand48(atol(words[1]));
    up.from = down.to = open_tun(words[2], words[3]);
    down.from = up.to = open_tun(words[4], words[5]);
    struct pollfd inputs[] = {{up.from, POLLIN, 0}, {down.from, POLLIN, 0}, {0, POLLIN, 0}};
    setlinebuf(stdout);
    for (;;) {
        double next_up = deliver(&up), next_down = deliver(&down);
        double wait = next_up < next_down ? next_up : next_down;
        struct timespec limit = {(time_t)wait, (long)((wait - (time_t)wait) * 1e9)};
        if (ppoll(inputs, 3, &limit, NULL) <= 0) continue;
        if (inputs[0].revents) receive(&up);
        if (inputs[1].revents) receive(&down);
        if (inputs[2].revents) {
            char command[256];
            if (!fgets(command, sizeof command, stdin)) return 0;
            obey(command);
        }
    }
}
