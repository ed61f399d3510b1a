/* An LD_PRELOAD library that limits the write throughput of a disk, as a network volume does.
 *
 * A sync takes SYNC_LATENCY_US longer, plus the time to transfer the file's unsynced bytes at SYNC_BYTES_PER_S.
 */
#define _GNU_SOURCE
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MAX_DESCRIPTORS 65536

static atomic_long unsynced_bytes[MAX_DESCRIPTORS];

static atomic_long *unsynced(int fd) { return &unsynced_bytes[(unsigned)fd % MAX_DESCRIPTORS]; }

static void wait_for_transfer(int fd) {
    double transfer_us = 1e6 * atomic_exchange(unsynced(fd), 0) / atof(getenv("SYNC_BYTES_PER_S"));
    usleep(atol(getenv("SYNC_LATENCY_US")) + transfer_us);
}

ssize_t write(int fd, const void *data, size_t size) {
    ssize_t written = syscall(SYS_write, fd, data, size);
    if (written > 0) *unsynced(fd) += written;
    return written;
}

int close(int fd) {
    *unsynced(fd) = 0;
    return syscall(SYS_close, fd);
}

int fsync(int fd) {
    wait_for_transfer(fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    wait_for_transfer(fd);
    return syscall(SYS_fdatasync, fd);
}
