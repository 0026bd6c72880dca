/*
 * The program of svcnet's sandbox image. It holds the namespaces of a pod, reaps orphans, and exits on
 * SIGTERM or SIGINT. With the arguments `serve PORT`, it also answers each TCP connection with an HTTP
 * response, so that a node can be tested without a download.
 *
 * On amd64 and arm64 it is freestanding: it takes only constants and types from the C library's headers.
 */

#define _GNU_SOURCE
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#if defined(__x86_64__)

__asm__(".text\n.globl _start\n_start: mov (%rsp), %edi\n lea 8(%rsp), %rsi\n call main\n");

static long call(long number, long a, long b, long c, long d, long e) {
    register long r10 __asm__("r10") = d;
    register long r8 __asm__("r8") = e;
    register long r9 __asm__("r9") = 0;
    __asm__ volatile("syscall"
                     : "+a"(number)
                     : "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9)
                     : "rcx", "r11", "memory");
    return number;
}

#elif defined(__aarch64__)

__asm__(".text\n.globl _start\n_start: ldr x0, [sp]\n add x1, sp, 8\n bl main\n");

static long call(long number, long a, long b, long c, long d, long e) {
    register long x8 __asm__("x8") = number;
    register long x0 __asm__("x0") = a;
    register long x1 __asm__("x1") = b;
    register long x2 __asm__("x2") = c;
    register long x3 __asm__("x3") = d;
    register long x4 __asm__("x4") = e;
    register long x5 __asm__("x5") = 0;
    __asm__ volatile("svc 0" : "+r"(x0) : "r"(x8), "r"(x1), "r"(x2), "r"(x3), "r"(x4), "r"(x5) : "memory");
    return x0;
}

#else

static long call(long number, long a, long b, long c, long d, long e) {
    return syscall(number, a, b, c, d, e, 0L);
}

#endif

#define RESPONSE "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 7\r\nConnection: close\r\n\r\nsvcnet\n"
#define FAIL(status, text) fail(status, "pause: " text "\n", sizeof("pause: " text "\n") - 1)

/* The slots of `watched`. When all are in use, a new connection replaces the oldest one. */
enum { SIGNALS, LISTENER, FIRST_CLIENT, SLOTS = FIRST_CLIENT + 64 };

static struct pollfd watched[SLOTS];
static char is_answered[SLOTS];

static void quit(int status) {
    for (;;)
        call(SYS_exit_group, status, 0, 0, 0, 0);
}

static void fail(int status, const char *message, long length) {
    call(SYS_write, STDERR_FILENO, (long)message, length, 0, 0);
    quit(status);
}

static int equals(const char *a, const char *b) {
    while (*a && *a == *b) {
        a++;
        b++;
    }
    return *a == *b;
}

/* Returns 0 unless the text is a port number. */
static int parse_port(const char *text) {
    int port = 0;
    for (; *text; text++) {
        if (*text < '0' || *text > '9')
            return 0;
        port = port * 10 + (*text - '0');
        if (port > 65535)
            return 0;
    }
    return port;
}

/* The kernel discards signals for process 1 that have no handler, but queues those that are blocked. */
static int open_signals(void) {
    unsigned long long mask = 1 << (SIGINT - 1) | 1 << (SIGTERM - 1) | 1 << (SIGCHLD - 1);
    call(SYS_rt_sigprocmask, SIG_BLOCK, (long)&mask, 0, sizeof mask, 0);

    int fd = call(SYS_signalfd4, -1, (long)&mask, sizeof mask, 0, 0);
    if (fd < 0)
        FAIL(1, "cannot receive signals");
    return fd;
}

static void reap(void) {
    while (call(SYS_wait4, -1, 0, WNOHANG, 0, 0) > 0) {
    }
}

static void handle_signal(void) {
    static struct signalfd_siginfo received;
    if (call(SYS_read, watched[SIGNALS].fd, (long)&received, sizeof received, 0, 0) <= 0)
        return;
    if (received.ssi_signo != SIGCHLD)
        quit(0);
    reap();
}

/* Listens on both IP families, or on IPv4 if the kernel lacks IPv6. */
static int open_listener(int port) {
    /* The unspecified IPv4 address has the same layout: family, port, zeros. */
    static struct sockaddr_in6 address;
    unsigned char *port_bytes = (unsigned char *)&address.sin6_port;
    port_bytes[0] = port >> 8;
    port_bytes[1] = port;

    int off = 0;
    int on = 1;
    address.sin6_family = AF_INET6;
    int fd = call(SYS_socket, AF_INET6, SOCK_STREAM | SOCK_NONBLOCK, 0, 0, 0);
    if (fd >= 0) {
        call(SYS_setsockopt, fd, IPPROTO_IPV6, IPV6_V6ONLY, (long)&off, sizeof off);
    } else {
        address.sin6_family = AF_INET;
        fd = call(SYS_socket, AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0, 0, 0);
    }

    call(SYS_setsockopt, fd, SOL_SOCKET, SO_REUSEADDR, (long)&on, sizeof on);
    if (call(SYS_bind, fd, (long)&address, sizeof address, 0, 0) < 0 || call(SYS_listen, fd, 128, 0, 0, 0) < 0)
        FAIL(1, "cannot listen on the port");
    return fd;
}

static void answer(int slot) {
    if (is_answered[slot])
        return;
    is_answered[slot] = 1;
    call(SYS_sendto, watched[slot].fd, (long)RESPONSE, sizeof RESPONSE - 1, MSG_NOSIGNAL, 0);
    call(SYS_shutdown, watched[slot].fd, SHUT_WR, 0, 0, 0);
}

static void release(int slot) {
    answer(slot);
    call(SYS_close, watched[slot].fd, 0, 0, 0, 0);
    watched[slot].fd = -1;
}

static void accept_client(void) {
    static unsigned accepted;
    int fd = call(SYS_accept4, watched[LISTENER].fd, 0, 0, SOCK_NONBLOCK, 0);
    if (fd < 0)
        return;

    int slot = FIRST_CLIENT + accepted++ % (SLOTS - FIRST_CLIENT);
    if (watched[slot].fd >= 0)
        release(slot);
    watched[slot].fd = fd;
    is_answered[slot] = 0;
}

/*
 * Answers after the first bytes of the request, or after a second of silence. The connection stays open until
 * the client closes it: closing with unread data would reset it.
 */
static void serve_client(int slot, int is_idle) {
    static char request[4096];
    if (watched[slot].revents) {
        if (call(SYS_read, watched[slot].fd, (long)request, sizeof request, 0, 0) > 0)
            answer(slot);
        else
            release(slot);
    } else if (is_idle && is_answered[slot]) {
        release(slot);
    } else if (is_idle) {
        answer(slot);
    }
}

int main(int argc, char **argv) {
    for (int slot = 0; slot < SLOTS; slot++) {
        watched[slot].fd = -1;
        watched[slot].events = POLLIN;
    }
    watched[SIGNALS].fd = open_signals();
    reap();

    if (argc > 1) {
        int port = argc == 3 && equals(argv[1], "serve") ? parse_port(argv[2]) : 0;
        if (!port)
            FAIL(2, "usage: pause [serve PORT]");
        watched[LISTENER].fd = open_listener(port);
    }

    int has_clients = 0;
    for (;;) {
        long second[2] = {1, 0};
        long ready = call(SYS_ppoll, (long)watched, SLOTS, has_clients ? (long)second : 0, 0, 0);
        if (ready < 0)
            continue;
        if (watched[SIGNALS].revents)
            handle_signal();

        has_clients = 0;
        for (int slot = FIRST_CLIENT; slot < SLOTS; slot++) {
            if (watched[slot].fd >= 0) {
                has_clients = 1;
                serve_client(slot, ready == 0);
            }
        }
        if (watched[LISTENER].revents) {
            has_clients = 1;
            accept_client();
        }
    }
}
