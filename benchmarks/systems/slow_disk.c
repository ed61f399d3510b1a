/* An LD_PRELOAD shim that gives a local disk the latency of a network volume.
 *
 * It delays every fsync, and every pread that the page cache cannot serve. It also counts those reads.
 *
 * Environment variables:
 *   SLOW_DISK_READ_US   The delay of a read, in microseconds.
 *   SLOW_DISK_SYNC_US   The delay of a sync, in microseconds.
 *   SLOW_DISK_COUNTERS  An existing file that holds a `struct counters`. Several processes may share it.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

struct counters {
    _Atomic uint64_t reads;
    _Atomic uint64_t main_thread_reads; /* A node runs its event loop on the main thread. */
    _Atomic uint64_t syncs;
};

static struct counters *counters;
static useconds_t read_us, sync_us;

static const char *require_variable(const char *name) {
    const char *value = getenv(name);
    if (!value) {
        fprintf(stderr, "slow_disk: %s is not set\n", name);
        exit(2);
    }
    return value;
}

__attribute__((constructor)) static void initialize(void) {
    read_us = atoi(require_variable("SLOW_DISK_READ_US"));
    sync_us = atoi(require_variable("SLOW_DISK_SYNC_US"));
    int fd = open(require_variable("SLOW_DISK_COUNTERS"), O_RDWR);
    counters = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (counters == MAP_FAILED) {
        perror("slow_disk: cannot map SLOW_DISK_COUNTERS");
        exit(2);
    }
    close(fd);
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset) {
    /* With RWF_NOWAIT, the kernel returns only the bytes that it has cached. */
    struct iovec vector = {.iov_base = buffer, .iov_len = size};
    ssize_t cached = preadv2(fd, &vector, 1, offset, RWF_NOWAIT);
    if (cached == (ssize_t)size) return cached;
    ssize_t result = syscall(SYS_pread64, fd, buffer, size, offset);
    if (result > 0 && result > cached) {
        counters->reads++;
        if (gettid() == getpid()) counters->main_thread_reads++;
        usleep(read_us);
    }
    return result;
}

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) { return pread64(fd, buffer, size, offset); }

static int delay_sync(long call, int fd) {
    counters->syncs++;
    usleep(sync_us);
    return syscall(call, fd);
}

int fsync(int fd) { return delay_sync(SYS_fsync, fd); }

int fdatasync(int fd) { return delay_sync(SYS_fdatasync, fd); }
