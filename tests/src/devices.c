/* Simulated clock, disk and network faults of one process; see devices.rs. With all slots zero, calls are forwarded. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { CLOCK_OFFSET_MS, CLOCK_DRIFT_PPM, DRIFT_START_MS, SYNC_DELAY_MS, DISK, MUTED_PORTS = 8, SLOTS = 24 };
enum { HEALTHY, HUNG, FAILING, FULL, LOW };
enum access { READ, WRITE, SYNC };
enum { DESCRIPTORS = 65536 };

static int64_t no_faults[SLOTS];
static volatile int64_t *slots = no_faults;
static const char *data_dir;
/* The inodes of the sockets that have lost bytes, by descriptor. */
static volatile ino_t damaged_sockets[DESCRIPTORS];

/* Declares `real`, the function that a wrapper replaces. */
#define REAL(name)                  \
    static __typeof__(name) *real; \
    if (!real) real = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)

__attribute__((constructor)) static void map_slots(void) {
    const char *path = getenv("DEVICES_FILE");
    int fd = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (fd < 0) return;
    data_dir = getenv("DEVICES_DIR");
    void *mapped = mmap(NULL, sizeof no_faults, PROT_READ, MAP_SHARED, fd, 0);
    if (mapped != MAP_FAILED) slots = mapped;
    close(fd);
}

/* gettimeofday and the monotonic clock stay real, because timed waits pass their values to the kernel. */
int clock_gettime(clockid_t clock, struct timespec *time) {
    REAL(clock_gettime);
    int result = real(clock, time);
    if (result || (clock != CLOCK_REALTIME && clock != CLOCK_REALTIME_COARSE)) return result;
    int64_t ns = time->tv_sec * 1000000000LL + time->tv_nsec, ppm = slots[CLOCK_DRIFT_PPM];
    int64_t drift_ns = ppm ? (ns / 1000 - slots[DRIFT_START_MS] * 1000) * ppm / 1000 : 0;
    ns += slots[CLOCK_OFFSET_MS] * 1000000 + drift_ns;
    time->tv_sec = ns / 1000000000;
    time->tv_nsec = ns % 1000000000;
    return 0;
}

static int is_on_disk(const char *path) {
    size_t length = data_dir ? strlen(data_dir) : 0;
    return length && !strncmp(path, data_dir, length) && (path[length] == '/' || !path[length]);
}

static int is_file_on_disk(int fd) {
    char link[32], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length <= 0) return 0;
    path[length] = 0;
    return is_on_disk(path);
}

/* Waits while the disk hangs. Returns whether the access fails, and then sets errno. */
static int disk_fails(int fd, enum access access) {
    if (slots[DISK] == HEALTHY) return 0;
    int on_disk = is_file_on_disk(fd);
    while (slots[DISK] == HUNG && (on_disk || fd == STDERR_FILENO)) usleep(10000);
    int64_t disk = slots[DISK];
    if (!on_disk || !(disk == FAILING || (disk == FULL && access == WRITE))) return 0;
    errno = disk == FAILING ? EIO : ENOSPC;
    return 1;
}

static int is_muted(int fd) {
    struct sockaddr_in6 peer; /* The port is at the same offset as in sockaddr_in. */
    socklen_t length = sizeof peer;
    if (!slots[MUTED_PORTS] || getpeername(fd, (struct sockaddr *)&peer, &length)) return 0;
    if (peer.sin6_family != AF_INET && peer.sin6_family != AF_INET6) return 0;
    for (int slot = MUTED_PORTS; slot < SLOTS; slot++)
        if (slots[slot] == ntohs(peer.sin6_port)) return 1;
    return 0;
}

/* Returns whether the bytes are not to be sent, and then sets the result. A connection that has lost bytes is reset
   when its port is no longer muted. */
static int is_intercepted(int fd, size_t bytes, ssize_t *result) {
    struct stat status;
    if (fd < 0 || fd >= DESCRIPTORS) return 0;
    if (is_muted(fd) && !fstat(fd, &status)) {
        damaged_sockets[fd] = status.st_ino;
        *result = bytes;
        return 1;
    }
    if (!damaged_sockets[fd]) return 0;
    if (fstat(fd, &status) || !S_ISSOCK(status.st_mode) || status.st_ino != damaged_sockets[fd]) {
        damaged_sockets[fd] = 0;
        return 0;
    }
    shutdown(fd, SHUT_RDWR);
    errno = ECONNRESET;
    *result = -1;
    return 1;
}

static size_t total_bytes(const struct iovec *parts, size_t count) {
    size_t bytes = 0;
    while (count--) bytes += parts[count].iov_len;
    return bytes;
}

ssize_t send(int fd, const void *data, size_t bytes, int flags) {
    REAL(send);
    ssize_t result;
    return is_intercepted(fd, bytes, &result) ? result : real(fd, data, bytes, flags);
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    REAL(sendmsg);
    ssize_t result;
    size_t bytes = total_bytes(message->msg_iov, message->msg_iovlen);
    return is_intercepted(fd, bytes, &result) ? result : real(fd, message, flags);
}

ssize_t write(int fd, const void *data, size_t bytes) {
    REAL(write);
    ssize_t result;
    if (is_intercepted(fd, bytes, &result)) return result;
    return disk_fails(fd, WRITE) ? -1 : real(fd, data, bytes);
}

ssize_t writev(int fd, const struct iovec *parts, int count) {
    REAL(writev);
    ssize_t result;
    if (count > 0 && is_intercepted(fd, total_bytes(parts, count), &result)) return result;
    return disk_fails(fd, WRITE) ? -1 : real(fd, parts, count);
}

#define WRAP_DISK(type, name, access, parameters, arguments) \
    type name parameters {                                   \
        REAL(name);                                          \
        return disk_fails(fd, access) ? -1 : real arguments; \
    }
WRAP_DISK(ssize_t, pread, READ, (int fd, void *data, size_t bytes, off_t at), (fd, data, bytes, at))
WRAP_DISK(ssize_t, pread64, READ, (int fd, void *data, size_t bytes, off64_t at), (fd, data, bytes, at))
WRAP_DISK(ssize_t, pwrite, WRITE, (int fd, const void *data, size_t bytes, off_t at), (fd, data, bytes, at))
WRAP_DISK(ssize_t, pwrite64, WRITE, (int fd, const void *data, size_t bytes, off64_t at), (fd, data, bytes, at))
WRAP_DISK(int, fallocate, WRITE, (int fd, int mode, off_t at, off_t bytes), (fd, mode, at, bytes))
WRAP_DISK(int, fallocate64, WRITE, (int fd, int mode, off64_t at, off64_t bytes), (fd, mode, at, bytes))

#define WRAP_SYNC(name)                              \
    int name(int fd) {                               \
        REAL(name);                                  \
        int64_t delay_ms = slots[SYNC_DELAY_MS];     \
        if (delay_ms > 0) usleep(1000 * delay_ms);   \
        return disk_fails(fd, SYNC) ? -1 : real(fd); \
    }
WRAP_SYNC(fsync)
WRAP_SYNC(fdatasync)

#define WRAP_STATVFS(name)                                                               \
    int name(const char *path, struct name *status) {                                    \
        REAL(name);                                                                      \
        char resolved[PATH_MAX];                                                         \
        int result = real(path, status);                                                 \
        int64_t disk = slots[DISK];                                                      \
        if (!result && disk >= FULL && realpath(path, resolved) && is_on_disk(resolved)) \
            status->f_bfree = status->f_bavail = disk == FULL ? 0 : (1 << 20) / status->f_frsize; \
        return result;                                                                   \
    }
WRAP_STATVFS(statvfs)
WRAP_STATVFS(statvfs64)
