/*
 * An LD_PRELOAD library that shifts the wall clock of a process. CLOCK_FILE names a file that the test and the process
 * both map; it holds the offset in seconds as a signed 64-bit integer. Monotonic clocks are unchanged. libfaketime can
 * do the same, but it costs a node most of its throughput.
 *
 * The kernel's clock is not shifted, so absolute wall-clock deadlines are converted back before they reach it.
 */

#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define EXPORT __attribute__((visibility("default")))
#define MAX_MONOTONIC_S 1000000000 /* Monotonic clocks are always below this value, and wall clocks above it. */

static volatile int64_t *offset;

static void *resolve_next(const char *name, const char *version)
{
    void *symbol = version ? dlvsym(RTLD_NEXT, name, version) : dlsym(RTLD_NEXT, name);
    if (symbol == NULL)
        abort();
    return symbol;
}

#define NEXT(name, version)                                                                                            \
    static __typeof__(name) *next;                                                                                     \
    if (next == NULL)                                                                                                  \
        next = (__typeof__(name) *)resolve_next(#name, version);

__attribute__((constructor)) static void set_up(void)
{
    const char *path = getenv("CLOCK_FILE");
    if (path == NULL)
        return;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    void *mapping = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, fd, 0);
    if (mapping == MAP_FAILED)
        abort();
    close(fd);
    offset = mapping;
}

static int64_t offset_s(void)
{
    return offset ? *offset : 0;
}

static struct timespec to_kernel_time(const struct timespec *deadline)
{
    struct timespec shifted = *deadline;
    if (shifted.tv_sec > MAX_MONOTONIC_S)
        shifted.tv_sec -= offset_s();
    return shifted;
}

EXPORT int clock_gettime(clockid_t clock, struct timespec *now)
{
    NEXT(clock_gettime, NULL)
    int failed = next(clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += offset_s();
    return failed;
}

EXPORT int gettimeofday(struct timeval *restrict now, void *restrict zone)
{
    struct timespec exact;
    (void)zone;
    if (clock_gettime(CLOCK_REALTIME, &exact) != 0)
        return -1;
    now->tv_sec = exact.tv_sec;
    now->tv_usec = exact.tv_nsec / 1000;
    return 0;
}

EXPORT time_t time(time_t *now)
{
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME_COARSE, &exact);
    if (now != NULL)
        *now = exact.tv_sec;
    return exact.tv_sec;
}

EXPORT int pthread_cond_timedwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex,
                                  const struct timespec *restrict deadline)
{
    NEXT(pthread_cond_timedwait, "GLIBC_2.3.2")
    struct timespec shifted = to_kernel_time(deadline);
    return next(condition, mutex, &shifted);
}

EXPORT int pthread_cond_clockwait(pthread_cond_t *restrict condition, pthread_mutex_t *restrict mutex, clockid_t clock,
                                  const struct timespec *restrict deadline)
{
    NEXT(pthread_cond_clockwait, NULL)
    struct timespec shifted = to_kernel_time(deadline);
    return next(condition, mutex, clock, &shifted);
}

EXPORT int pthread_mutex_timedlock(pthread_mutex_t *restrict mutex, const struct timespec *restrict deadline)
{
    NEXT(pthread_mutex_timedlock, NULL)
    struct timespec shifted = to_kernel_time(deadline);
    return next(mutex, &shifted);
}

EXPORT int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict deadline)
{
    NEXT(sem_timedwait, NULL)
    struct timespec shifted = to_kernel_time(deadline);
    return next(semaphore, &shifted);
}

EXPORT int sem_clockwait(sem_t *restrict semaphore, clockid_t clock, const struct timespec *restrict deadline)
{
    NEXT(sem_clockwait, NULL)
    struct timespec shifted = to_kernel_time(deadline);
    return next(semaphore, clock, &shifted);
}

EXPORT long syscall(long number, ...)
{
    NEXT(syscall, NULL)
    va_list ap;
    long args[6];
    va_start(ap, number);
    for (int i = 0; i < 6; i++)
        args[i] = va_arg(ap, long);
    va_end(ap);
    struct timespec shifted;
    if (number == SYS_futex && (args[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && args[3] != 0) {
        shifted = to_kernel_time((const struct timespec *)args[3]);
        args[3] = (long)&shifted;
    }
    return next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
