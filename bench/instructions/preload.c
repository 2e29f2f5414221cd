// The library that callgrind.py preloads into the server. It slows the server's clocks down, and passes
// commands to Callgrind.
//
// Callgrind slows the code down, but not the timers. With real clocks, a statement would be charged for many
// times its share of heartbeats, leases would expire early, and the CPU scheduler would take short statements
// for long work. All of that would also depend on the load of the machine.
//
// The server therefore reads *slow time*. A slow clock equals the real clock up to an origin, and advances
// SLOWDOWN times more slowly afterwards. With an origin of 100 s, the real time 200 s is read as 102 s. The
// kernel waits in real time, so the timeouts that Rust, tokio and RocksDB use are converted back.
//
// The socket whose descriptor is in CONTROL_FD receives one command per message, and answers each with a byte.
// A command is "slow down", or one of Callgrind's monitor commands, such as "dump".
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/valgrind.h>

#define SLOWDOWN 50
#define SECOND_NS 1000000000L
// The clocks with the ids from 0 to CLOCK_BOOTTIME are slowed down.
#define CLOCK_COUNT (CLOCK_BOOTTIME + 1)

// The C library's function of this name. It is looked up on first use, because the constructors of other
// libraries can run before the constructor of this library.
#define REAL(name)                                  \
    ({                                              \
        static _Atomic(__typeof__(&name)) function; \
        if (!function) {                            \
            function = dlsym(RTLD_NEXT, #name);     \
        }                                           \
        function;                                   \
    })

// The origin of each clock, or 0 while the clock runs at its real speed. Each thread has a CPU clock of its
// own, so these clocks are slow from the start.
static _Atomic int64_t origins_ns[CLOCK_COUNT] = {[CLOCK_THREAD_CPUTIME_ID] = 1};

// Conversions between real time and slow time. They saturate, because a huge timeout means "forever".

static int64_t to_ns(const struct timespec *time) {
    return time->tv_sec < INT64_MAX / SECOND_NS ? time->tv_sec * SECOND_NS + time->tv_nsec : INT64_MAX;
}

static struct timespec from_ns(int64_t ns) {
    return (struct timespec){.tv_sec = ns / SECOND_NS, .tv_nsec = ns % SECOND_NS};
}

static int64_t origin_ns(clockid_t clock) {
    return clock >= 0 && clock < CLOCK_COUNT ? origins_ns[clock] : 0;
}

// Returns the real time at which a slow clock reaches `deadline`.
static struct timespec real_deadline(clockid_t clock, const struct timespec *deadline) {
    int64_t origin = origin_ns(clock);
    int64_t after_origin = to_ns(deadline) - origin;
    if (origin == 0 || after_origin <= 0) {
        return *deadline;
    }
    if (after_origin > (INT64_MAX - origin) / SLOWDOWN) {
        return from_ns(INT64_MAX);
    }
    return from_ns(origin + after_origin * SLOWDOWN);
}

// Returns the real time that passes during `duration` of slow time.
static struct timespec real_duration(const struct timespec *duration) {
    int64_t ns = to_ns(duration);
    if (origin_ns(CLOCK_MONOTONIC) == 0) {
        return *duration;
    }
    return from_ns(ns > INT64_MAX / SLOWDOWN ? INT64_MAX : ns * SLOWDOWN);
}

// Functions that read a clock.

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = REAL(clock_gettime)(clock, now);
    int64_t origin = origin_ns(clock);
    if (result == 0 && origin != 0 && to_ns(now) > origin) {
        *now = from_ns(origin + (to_ns(now) - origin) / SLOWDOWN);
    }
    return result;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    TIMESPEC_TO_TIMEVAL(result, &now);
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) {
        *result = now.tv_sec;
    }
    return now.tv_sec;
}

// Functions that wait.

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *remaining) {
    struct timespec real = flags & TIMER_ABSTIME ? real_deadline(clock, time) : real_duration(time);
    return REAL(clock_nanosleep)(clock, flags, &real, remaining);
}

int nanosleep(const struct timespec *duration, struct timespec *remaining) {
    struct timespec real = real_duration(duration);
    return REAL(nanosleep)(&real, remaining);
}

int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    if (timeout_ms > 0 && origin_ns(CLOCK_MONOTONIC) != 0) {
        timeout_ms = timeout_ms > INT_MAX / SLOWDOWN ? INT_MAX : timeout_ms * SLOWDOWN;
    }
    return REAL(epoll_wait)(epoll, events, events_max, timeout_ms);
}

// RocksDB's condition variables use the default clock, which is CLOCK_REALTIME.
int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    struct timespec real = real_deadline(CLOCK_REALTIME, deadline);
    return REAL(pthread_cond_timedwait)(condition, mutex, &real);
}

// Rust's standard library and parking_lot wait in futex(2), whose fourth argument is the timeout.
long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) {
        arguments[i] = va_arg(list, long);
    }
    va_end(list);

    struct timespec real;
    if (number == SYS_futex && arguments[3] != 0) {
        const struct timespec *timeout = (const struct timespec *)arguments[3];
        int operation = arguments[1];
        if ((operation & FUTEX_CMD_MASK) == FUTEX_WAIT) {
            real = real_duration(timeout);
            arguments[3] = (long)&real;
        } else if ((operation & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET) {
            real = real_deadline(operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC, timeout);
            arguments[3] = (long)&real;
        }
    }
    return REAL(syscall)(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4],
                         arguments[5]);
}

// The control thread.

// Sets the origins. They lie a little in the future, so that no thread has read a later time yet, and would
// see its clock go backwards.
static void slow_down(void) {
    for (clockid_t clock = 0; clock < CLOCK_COUNT; clock++) {
        struct timespec now;
        if (origins_ns[clock] == 0 && REAL(clock_gettime)(clock, &now) == 0) {
            origins_ns[clock] = to_ns(&now) + SECOND_NS / 10;
        }
    }
}

static void *serve_commands(void *unused) {
    int control = atoi(getenv("CONTROL_FD"));
    char command[64];
    ssize_t length;
    while ((length = read(control, command, sizeof command - 1)) > 0) {
        command[length] = '\0';
        if (strcmp(command, "slow down") == 0) {
            slow_down();
        } else {
            VALGRIND_MONITOR_COMMAND(command);
        }
        if (write(control, "", 1) != 1) {
            break;
        }
    }
    // The benchmark has closed the socket, or has been killed. The server must not outlive it.
    _exit(EXIT_FAILURE);
}

// Valgrind's launcher loads this library too, and must leave the socket alone.
__attribute__((constructor)) static void start_control_thread(void) {
    pthread_t thread;
    if (RUNNING_ON_VALGRIND && pthread_create(&thread, NULL, serve_commands, NULL) != 0) {
        abort();
    }
}
