/* An LD_PRELOAD library that makes selected system calls fail or stall. For tests only.

   The file in FAULTS_PAGE is a page that is shared with the test. The test writes there which calls
   of which process should fail, and reads how many calls matched. When no fault is armed, a call
   costs one read of that page. injection.py builds this library and documents the fields. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { OPEN = 1, WRITE = 2, SYNC = 4, MAP = 8, ROOM = 16, NAME = 32, SOCKET = 64, FORK = 128, READ = 256,
       ACCEPT = 512, CONNECT = 1024, SEND = 2048, RECEIVE = 4096, WATCH = 8192, WAIT = 16384, THREAD = 32768 };

struct page {
    int32_t calls, error, pid, delay_ms;
    int64_t skip, count, seen, failed;
    char under[256], program[64];
};

static struct page *page;
static char command[4096];

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("FAULTS_PAGE");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    if (file < 0) return;
    void *found = mmap(NULL, sizeof *page, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    file = open("/proc/self/cmdline", O_RDONLY | O_CLOEXEC);
    ssize_t size = read(file, command, sizeof command - 1);
    close(file);
    for (ssize_t at = 0; at < size; at++) if (!command[at]) command[at] = ' ';
    if (found != MAP_FAILED) page = found;
}

/* Return whether this call on `path` or `file` should fail, and set errno if so. */
static int fails(int call, const char *path, int file) {
    if (!page || !(__atomic_load_n(&page->calls, __ATOMIC_ACQUIRE) & call)) return 0;
    if (page->pid && page->pid != getpid()) return 0;
    if (!strstr(command, page->program)) return 0;
    char name[512] = "", link[40];
    if (page->under[0] && !path) {
        snprintf(link, sizeof link, "/proc/self/fd/%d", file);
        if (readlink(link, name, sizeof name - 1) < 0) return 0;
        path = name;
    }
    if (page->under[0] && strncmp(path, page->under, strlen(page->under))) return 0;
    int64_t number = __atomic_fetch_add(&page->seen, 1, __ATOMIC_ACQ_REL);
    if (number < page->skip || number - page->skip >= page->count) return 0;
    __atomic_fetch_add(&page->failed, 1, __ATOMIC_ACQ_REL);
    struct timespec pause = {page->delay_ms / 1000, page->delay_ms % 1000 * 1000000L};
    if (page->delay_ms) nanosleep(&pause, NULL);
    errno = page->error;
    return page->error != 0;
}

#define CALL(call, path, file, type, name, parameters, arguments)            \
    type name parameters {                                                  \
        static type(*real) parameters;                                      \
        if (!real) real = (type(*) parameters)dlsym(RTLD_NEXT, #name);      \
        return fails(call, path, file) ? (type)-1 : real arguments;         \
    }

#define OPENS(name, first, firsts)                                          \
    int name(firsts const char *path, int flags, ...) {                     \
        static int (*real)(firsts const char *, int, mode_t);               \
        if (!real) real = (int (*)(firsts const char *, int, mode_t))dlsym(RTLD_NEXT, #name); \
        va_list rest;                                                       \
        va_start(rest, flags);                                              \
        mode_t mode = flags & (O_CREAT | __O_TMPFILE) ? va_arg(rest, mode_t) : 0; \
        va_end(rest);                                                       \
        return fails(OPEN, path, -1) ? -1 : real(first path, flags, mode);  \
    }
#define NOTHING
#define FOLDER folder,
#define INT_FOLDER int folder,

OPENS(open, NOTHING, NOTHING)
OPENS(open64, NOTHING, NOTHING)
OPENS(openat, FOLDER, INT_FOLDER)
OPENS(openat64, FOLDER, INT_FOLDER)

CALL(READ, NULL, f, ssize_t, read, (int f, void *b, size_t n), (f, b, n))
CALL(READ, NULL, f, ssize_t, pread64, (int f, void *b, size_t n, off64_t o), (f, b, n, o))
CALL(READ, NULL, f, ssize_t, preadv64, (int f, const struct iovec *v, int n, off64_t o), (f, v, n, o))
CALL(WRITE, NULL, f, ssize_t, write, (int f, const void *b, size_t n), (f, b, n))
CALL(WRITE, NULL, f, ssize_t, writev, (int f, const struct iovec *v, int n), (f, v, n))
CALL(WRITE, NULL, f, ssize_t, pwrite, (int f, const void *b, size_t n, off_t o), (f, b, n, o))
CALL(WRITE, NULL, f, ssize_t, pwrite64, (int f, const void *b, size_t n, off64_t o), (f, b, n, o))
CALL(WRITE, NULL, f, ssize_t, pwritev, (int f, const struct iovec *v, int n, off_t o), (f, v, n, o))
CALL(WRITE, NULL, f, ssize_t, pwritev64, (int f, const struct iovec *v, int n, off64_t o), (f, v, n, o))
CALL(SYNC, NULL, f, int, fsync, (int f), (f))
CALL(SYNC, NULL, f, int, fdatasync, (int f), (f))
CALL(ROOM, NULL, f, int, ftruncate, (int f, off_t n), (f, n))
CALL(ROOM, NULL, f, int, ftruncate64, (int f, off64_t n), (f, n))
CALL(NAME, to, -1, int, rename, (const char *from, const char *to), (from, to))
CALL(NAME, path, -1, int, unlink, (const char *path), (path))
CALL(NAME, path, -1, int, mkdir, (const char *path, mode_t mode), (path, mode))
CALL(SOCKET, "", -1, int, socket, (int d, int t, int p), (d, t, p))
CALL(SOCKET, "", -1, int, socketpair, (int d, int t, int p, int f[2]), (d, t, p, f))
CALL(ACCEPT, "", -1, int, accept4, (int f, struct sockaddr *a, socklen_t *n, int o), (f, a, n, o))
CALL(SOCKET, "", -1, int, pipe2, (int f[2], int o), (f, o))
CALL(SOCKET, "", -1, int, eventfd, (unsigned n, int o), (n, o))
CALL(SOCKET, "", -1, int, memfd_create, (const char *name, unsigned o), (name, o))
CALL(CONNECT, "", -1, int, connect, (int f, const struct sockaddr *a, socklen_t n), (f, a, n))
CALL(SEND, "", -1, ssize_t, send, (int f, const void *b, size_t n, int o), (f, b, n, o))
CALL(SEND, "", -1, ssize_t, sendto,
     (int f, const void *b, size_t n, int o, const struct sockaddr *a, socklen_t l), (f, b, n, o, a, l))
CALL(SEND, "", -1, ssize_t, sendmsg, (int f, const struct msghdr *m, int o), (f, m, o))
CALL(RECEIVE, "", -1, ssize_t, recv, (int f, void *b, size_t n, int o), (f, b, n, o))
CALL(RECEIVE, "", -1, ssize_t, recvfrom,
     (int f, void *b, size_t n, int o, struct sockaddr *a, socklen_t *l), (f, b, n, o, a, l))
CALL(RECEIVE, "", -1, ssize_t, recvmsg, (int f, struct msghdr *m, int o), (f, m, o))
CALL(WATCH, "", -1, int, epoll_create1, (int o), (o))
CALL(WAIT, "", -1, int, epoll_wait, (int e, struct epoll_event *v, int n, int t), (e, v, n, t))
CALL(WAIT, "", -1, int, poll, (struct pollfd *f, nfds_t n, int t), (f, n, t))
CALL(FORK, "", -1, pid_t, fork, (void), ())
CALL(f < 0 ? 0 : MAP, NULL, f, void *, mmap, (void *a, size_t n, int p, int s, int f, off_t o), (a, n, p, s, f, o))
CALL(f < 0 ? 0 : MAP, NULL, f, void *, mmap64, (void *a, size_t n, int p, int s, int f, off64_t o), (a, n, p, s, f, o))

/* Only adding a descriptor allocates memory, so other operations never fail. */
int epoll_ctl(int epoll, int operation, int file, struct epoll_event *event) {
    static int (*real)(int, int, int, struct epoll_event *);
    if (!real) real = (int (*)(int, int, int, struct epoll_event *))dlsym(RTLD_NEXT, "epoll_ctl");
    return operation == EPOLL_CTL_ADD && fails(WATCH, "", -1) ? -1 : real(epoll, operation, file, event);
}

/* Only the commands that duplicate a descriptor can fail; the others pass through. */
#define CONTROL(name)                                                       \
    int name(int file, int command, ...) {                                  \
        static int (*real)(int, int, void *);                               \
        if (!real) real = (int (*)(int, int, void *))dlsym(RTLD_NEXT, #name); \
        va_list rest;                                                       \
        va_start(rest, command);                                            \
        void *argument = va_arg(rest, void *);                              \
        va_end(rest);                                                       \
        int copies = command == F_DUPFD || command == F_DUPFD_CLOEXEC;      \
        return copies && fails(SOCKET, "", -1) ? -1 : real(file, command, argument); \
    }
CONTROL(fcntl)
CONTROL(fcntl64)

/* These functions return the error number instead of setting errno. */
int pthread_create(pthread_t *t, const pthread_attr_t *a, void *(*f)(void *), void *argument) {
    static int (*real)(pthread_t *, const pthread_attr_t *, void *(*)(void *), void *);
    if (!real) real = (int (*)(pthread_t *, const pthread_attr_t *, void *(*)(void *), void *))
        dlsym(RTLD_NEXT, "pthread_create");
    return fails(THREAD, "", -1) ? errno : real(t, a, f, argument);
}
int posix_fallocate64(int file, off64_t at, off64_t size) {
    static int (*real)(int, off64_t, off64_t);
    if (!real) real = (int (*)(int, off64_t, off64_t))dlsym(RTLD_NEXT, "posix_fallocate64");
    return fails(ROOM, NULL, file) ? errno : real(file, at, size);
}
int posix_fallocate(int file, off_t at, off_t size) { return posix_fallocate64(file, at, size); }
