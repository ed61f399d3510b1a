/*
 * An LD_PRELOAD shim that intercepts the file I/O of a process under one root directory. It has two optional functions:
 *
 *   1. Journaling. It records every change to a file or directory entry, and every fsync, with enough data to undo and
 *      redo each change. Overwritten and truncated bytes are saved, and a file is hard-linked into a graveyard
 *      directory before it is unlinked. journal.py reads the journal.
 *   2. Fault injection. It injects an error, a delay, a hang or SIGKILL into selected calls on selected files. The rules
 *      are in a memory-mapped file, so shim.py can change them and read their counters while the process runs.
 *
 * Environment variables (absolute paths, all on the same file system):
 *   SHIM_ROOT       The directory to watch. It must exist. Calls on other paths pass through unchanged.
 *   SHIM_JOURNAL    The journal file. If unset, journaling is off. Later processes append, so it spans restarts.
 *   SHIM_GRAVEYARD  A directory outside the root. Required with SHIM_JOURNAL.
 *   SHIM_CONTROL    The rules file. If unset, fault injection is off.
 *
 * A change is recorded before it is made and marked as done afterwards. The journal of a killed process therefore has
 * at most one pending change, and undoing it is correct whether it took effect fully, partly or not at all. An fsync is
 * recorded when it starts, because it covers only earlier changes, and it counts only once it is marked as done.
 *
 * An unsupported call that modifies files under the root is recorded, reported on stderr, and aborts the process, so
 * that no change is missed silently. journal.py detects changes that bypass the C library by replaying the journal.
 *
 * Unsupported: writing through stdio or mmap, copy_file_range and similar calls, symbolic links, renaming a directory,
 * renaming across directories, and concurrent processes. io_uring_setup fails with ENOSYS.
 */

#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

_Static_assert(sizeof(long) == 8, "64-bit only: file offsets are passed to system calls in one register");

#define EXPORT __attribute__((visibility("default")))

/* ------------------------------------------------------------------------------------- formats (also in *.py) --- */

enum kind { CREATE = 1, WRITE, TRUNCATE, SYNC, RENAME, UNLINK, MKDIR, RMDIR, LINK, SYNC_ALL, START, UNKNOWN, READ };
enum state { PENDING, DONE, FAILED };

struct record {
    uint32_t magic, kind;
    uint64_t size; /* Size of the record and its payload, rounded up to a multiple of 8. */
    int32_t state, error;
    uint64_t inode;  /* The file's inode. CREATE and MKDIR set it after the call. */
    uint64_t aux;    /* RENAME: the replaced inode, or 0. SYNC: 1 for a directory. */
    int64_t offset;  /* WRITE: file offset. TRUNCATE: new length. SYNC: journal tail at completion. START: PID. */
    int64_t size_before; /* File length before the change. */
    int64_t result;  /* WRITE: number of bytes written. */
    uint32_t path_size, second_size;   /* Lengths of the paths, relative to the root. The root itself is "". */
    uint64_t old_size, new_size;       /* Number of bytes overwritten or truncated, and number of bytes to write. */
    /* Payload: path, second path (the new name for RENAME and LINK), old bytes, new bytes. */
};

struct journal {
    uint64_t magic, capacity;
    uint64_t tail; /* File offset of the next record. */
};

struct rule {
    uint32_t active;   /* 0 if the slot is free. */
    uint32_t kinds;    /* Bit mask of 1 << kind. */
    int32_t error;     /* The errno to inject, 0 to make the call, or -1 for SIGKILL. */
    uint32_t after;    /* 0, or 1 + the index of a rule that must fire first. */
    uint64_t skip;     /* Number of matching calls to let pass first. */
    uint64_t times;    /* Number of calls to fire for after that; 0 means all. */
    uint64_t delay_us; /* Delay before each call for which the rule fires, or HANG. */
    uint64_t seen, hit; /* Numbers of matched calls and of firings, updated by the shim. */
    char pattern[200]; /* fnmatch(3) pattern for the path relative to the root; '*' also matches '/'. */
};

#define RECORD_MAGIC 0x4452u
#define JOURNAL_MAGIC 0x4c4e524a4d494853ull
#define CAPACITY (8ull << 30) /* The file is sparse. */
#define RULES 32
#define HANG UINT64_MAX /* A delay that lasts until the rule is deactivated. */

/* ---------------------------------------------------------------------------------------------------- set-up --- */

static long (*system_call)(long, ...);
static char root[PATH_MAX], graveyard[PATH_MAX];
static size_t root_size;
static dev_t root_device;
static struct journal *journal;
static struct rule *rules;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER; /* Held while a change is recorded and made. */
static pthread_once_t once = PTHREAD_ONCE_INIT;
static pid_t owner_pid;

static void log_error(const char *message, const char *detail)
{
    char text[PATH_MAX + 200];
    int size = snprintf(text, sizeof text, "shim: %s: %s\n", message, detail);
    system_call(SYS_write, 2, text, (size_t)size);
}

static void die(const char *message, const char *detail)
{
    log_error(message, detail);
    abort();
}

static void *map_file(const char *path, size_t size, int create)
{
    int fd = (int)system_call(SYS_openat, AT_FDCWD, path, O_RDWR | O_CLOEXEC | create, 0600);
    if (fd < 0 || (create && system_call(SYS_ftruncate, fd, size) != 0))
        die("cannot open", path);
    if (create && system_call(SYS_flock, fd, LOCK_EX | LOCK_NB) != 0)
        die("journal is locked by another process", path); /* The descriptor stays open to hold the lock. */
    void *at = (void *)system_call(SYS_mmap, NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_NORESERVE, fd, 0L);
    if (at == MAP_FAILED)
        die("cannot map", path);
    if (!create)
        system_call(SYS_close, fd);
    return at;
}

static struct record *new_record(enum kind kind, const char *path, const char *second, size_t old_size,
                                 size_t new_size);

static void set_up(void)
{
    system_call = (long (*)(long, ...))dlsym(RTLD_NEXT, "syscall");
    const char *root_env = getenv("SHIM_ROOT"), *path;
    struct stat info;
    if (root_env == NULL)
        return;
    if (realpath(root_env, root) == NULL || stat(root, &info) != 0)
        die("SHIM_ROOT does not exist", root_env);
    root_size = strlen(root);
    root_device = info.st_dev;
    owner_pid = getpid();
    if ((path = getenv("SHIM_CONTROL")) != NULL)
        rules = map_file(path, RULES * sizeof(struct rule), 0);
    if ((path = getenv("SHIM_JOURNAL")) != NULL) {
        const char *graveyard_env = getenv("SHIM_GRAVEYARD");
        if (graveyard_env == NULL || realpath(graveyard_env, graveyard) == NULL)
            die("SHIM_GRAVEYARD does not exist", graveyard_env ? graveyard_env : "");
        journal = map_file(path, CAPACITY, O_CREAT);
        if (journal->magic == 0)
            *journal = (struct journal){JOURNAL_MAGIC, CAPACITY, sizeof(struct journal)};
        struct record *start = new_record(START, "", NULL, 0, 0);
        start->offset = owner_pid;
        start->state = DONE;
    }
}

__attribute__((constructor)) static void ensure_init(void) { pthread_once(&once, set_up); }

/* --------------------------------------------------------------------------------------------------- journal --- */

/* Allocate a record and its payload. The caller holds the lock, fills in the record, and then calls `publish`. */
static struct record *new_record(enum kind kind, const char *path, const char *second, size_t old_size, size_t new_size)
{
    size_t path_size = strlen(path), second_size = second ? strlen(second) : 0;
    size_t size = (sizeof(struct record) + path_size + second_size + old_size + new_size + 7) & ~7ull;
    if (journal->tail + size > journal->capacity)
        die("the journal is full", path);
    struct record *rec = (struct record *)((char *)journal + journal->tail);
    *rec = (struct record){.magic = RECORD_MAGIC, .kind = kind, .size = size, .path_size = (uint32_t)path_size,
                            .second_size = (uint32_t)second_size, .old_size = old_size, .new_size = new_size};
    char *names = (char *)(rec + 1);
    memcpy(names, path, path_size);
    memcpy(names + path_size, second ? second : "", second_size);
    if (kind == START) /* A START record is published immediately. */
        __atomic_store_n(&journal->tail, journal->tail + size, __ATOMIC_RELEASE);
    return rec;
}

static char *old_bytes(struct record *rec) { return (char *)(rec + 1) + rec->path_size + rec->second_size; }

static void publish(struct record *rec)
{
    __atomic_store_n(&journal->tail, journal->tail + rec->size, __ATOMIC_RELEASE);
}

static void finish(struct record *rec, long result)
{
    rec->error = result < 0 ? errno : 0;
    rec->result = result;
    __atomic_store_n(&rec->state, result < 0 ? FAILED : DONE, __ATOMIC_RELEASE);
}

static void abort_unsupported(const char *call, const char *path)
{
    if (journal != NULL) {
        pthread_mutex_lock(&lock);
        struct record *rec = new_record(UNKNOWN, call, path, 0, 0);
        publish(rec);
        finish(rec, 0);
    }
    die(call, path);
}

/* Return whether journaling is on. Abort if the caller is a forked child, which must not modify files. */
static int should_journal(const char *path)
{
    if (journal == NULL)
        return 0;
    if (getpid() != owner_pid)
        abort_unsupported("a child process changes files", path);
    return 1;
}

/* --------------------------------------------------------------------------------------------- path resolution --- */

/* Return the path relative to the root, or NULL if it is outside the root. */
static const char *strip_root(const char *full)
{
    if (strncmp(full, root, root_size) != 0 || (full[root_size] != '/' && full[root_size] != 0))
        return NULL;
    return full[root_size] == 0 ? full + root_size : full + root_size + 1;
}

/* Return a descriptor's path relative to the root, or NULL. Sockets and pipes cost only one fstat. */
static const char *fd_to_relative(int fd, struct stat *info, char full[PATH_MAX])
{
    char link[40];
    if (!root_size || fstat(fd, info) != 0 || info->st_dev != root_device ||
        !(S_ISREG(info->st_mode) || S_ISDIR(info->st_mode)))
        return NULL;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    long size = system_call(SYS_readlinkat, AT_FDCWD, link, full, PATH_MAX - 1);
    if (size <= 0)
        return NULL;
    full[size] = 0;
    return strip_root(full);
}

/* Like fd_to_relative, for a path that may not exist, resolved against `directory`. `full` gets the absolute path. */
static const char *path_to_relative(int directory, const char *path, char full[PATH_MAX])
{
    char joined[PATH_MAX], parent[PATH_MAX], link[40];
    if (!root_size || path == NULL)
        return NULL;
    if (path[0] == '/' || directory == AT_FDCWD) {
        snprintf(joined, sizeof joined, "%s", path);
    } else {
        snprintf(link, sizeof link, "/proc/self/fd/%d", directory);
        long size = system_call(SYS_readlinkat, AT_FDCWD, link, joined, PATH_MAX - 1);
        if (size <= 0)
            return NULL;
        snprintf(joined + size, sizeof joined - (size_t)size, "/%s", path);
    }
    size_t size = strlen(joined);
    while (size > 1 && joined[size - 1] == '/')
        joined[--size] = 0;
    char *slash = strrchr(joined, '/');
    const char *last = slash ? slash + 1 : joined;
    if (strcmp(last, ".") == 0 || strcmp(last, "..") == 0 || *last == 0)
        return realpath(joined, full) ? strip_root(full) : NULL;
    if (slash == joined)
        return NULL; /* The parent is "/". */
    if (slash != NULL)
        *slash = 0;
    if (realpath(slash ? joined : ".", parent) == NULL)
        return NULL;
    if ((size_t)snprintf(full, PATH_MAX, "%s/%s", parent, last) >= PATH_MAX)
        return NULL;
    return strip_root(full);
}

/* ---------------------------------------------------------------------------------------------------- inject --- */

static void sleep_us(uint64_t duration_us)
{
    struct timespec wait = {(time_t)(duration_us / 1000000), (long)(duration_us % 1000000) * 1000};
    system_call(SYS_nanosleep, &wait, NULL);
}

static void delay_call(struct rule *rule)
{
    uint64_t delay_us = rule->delay_us;
    if (delay_us == HANG) {
        /* Check the delay again, because another rule may have taken the slot. */
        while (__atomic_load_n(&rule->active, __ATOMIC_ACQUIRE) && rule->delay_us == HANG)
            sleep_us(10000);
    } else if (delay_us) {
        sleep_us(delay_us);
    }
}

/* Apply the rules to one call, which may sleep or kill the process. Return 0 to proceed, or -1 with errno set. */
static int apply_rules(enum kind kind, const char *name)
{
    int error = 0;
    for (int i = 0; rules != NULL && i < RULES; i++) {
        struct rule *rule = &rules[i];
        if (!__atomic_load_n(&rule->active, __ATOMIC_ACQUIRE) || !(rule->kinds & 1u << kind) ||
            fnmatch(rule->pattern, name, 0) != 0)
            continue;
        if (rule->after && !__atomic_load_n(&rules[rule->after - 1].hit, __ATOMIC_ACQUIRE))
            continue;
        uint64_t seen = __atomic_fetch_add(&rule->seen, 1, __ATOMIC_ACQ_REL);
        if (seen < rule->skip || (rule->times && seen >= rule->skip + rule->times))
            continue;
        __atomic_fetch_add(&rule->hit, 1, __ATOMIC_ACQ_REL);
        delay_call(rule);
        if (rule->error < 0)
            system_call(SYS_kill, getpid(), SIGKILL);
        if (rule->error > 0)
            error = rule->error;
    }
    if (error)
        errno = error;
    return error ? -1 : 0;
}

/* ----------------------------------------------------------------------------------------------- file contents --- */

static void read_fully(int fd, char *into, size_t size, int64_t from, const char *name)
{
    while (size > 0) {
        long got = system_call(SYS_pread64, fd, into, size, from);
        if (got <= 0)
            die("cannot read the data to be overwritten", name);
        into += got, from += got, size -= (size_t)got;
    }
}

/* Save the bytes that are about to be replaced. The descriptor may be write-only, so read through a new one. */
static void save_old_bytes(struct record *rec, int fd, int64_t from, size_t size, const char *name)
{
    char link[40];
    if (size == 0)
        return;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    int reader = (int)system_call(SYS_openat, AT_FDCWD, link, O_RDONLY | O_CLOEXEC, 0);
    if (reader < 0)
        die("cannot open the data to be overwritten", name);
    read_fully(reader, old_bytes(rec), size, from, name);
    system_call(SYS_close, reader);
}

/* Handle pread, with which RocksDB reads its SST and blob files. Reads are not journaled. */
static ssize_t read_call(int fd, void *data, size_t size, int64_t offset)
{
    struct stat info;
    char full[PATH_MAX];
    const char *name = fd_to_relative(fd, &info, full);
    if (name != NULL && apply_rules(READ, name) != 0)
        return -1;
    return system_call(SYS_pread64, fd, data, size, offset);
}

enum { AT_POSITION = -1 };

/* Handle all variants of write. `number` selects the real system call. */
static ssize_t write_call(long number, int fd, const struct iovec *parts, int count, int64_t offset, int flags)
{
    struct stat info;
    char full[PATH_MAX];
    const char *name = fd_to_relative(fd, &info, full);
    if (name != NULL && apply_rules(WRITE, name) != 0)
        return -1;
    struct record *rec = NULL;
    if (name != NULL && should_journal(name)) {
        size_t size = 0;
        for (int i = 0; i < count; i++)
            size += parts[i].iov_len;
        if (flags)
            abort_unsupported("write with flags", name);
        pthread_mutex_lock(&lock);
        if (fstat(fd, &info) != 0)
            die("fstat failed", name);
        int64_t at = offset == AT_POSITION ? (int64_t)system_call(SYS_lseek, fd, 0L, SEEK_CUR) : offset;
        if (system_call(SYS_fcntl, fd, F_GETFL) & O_APPEND)
            at = info.st_size;
        size_t old = at < info.st_size ? (size_t)(info.st_size - at) : 0;
        old = old < size ? old : size;
        rec = new_record(WRITE, name, NULL, old, size);
        rec->inode = info.st_ino, rec->offset = at, rec->size_before = info.st_size;
        save_old_bytes(rec, fd, at, old, name);
        char *into = old_bytes(rec) + old;
        for (int i = 0; i < count; into += parts[i].iov_len, i++)
            memcpy(into, parts[i].iov_base, parts[i].iov_len);
        publish(rec);
    }
    long result;
    switch (number) {
    case SYS_write: result = system_call(number, fd, parts->iov_base, parts->iov_len); break;
    case SYS_pwrite64: result = system_call(number, fd, parts->iov_base, parts->iov_len, offset); break;
    case SYS_writev: result = system_call(number, fd, parts, count); break;
    default: result = system_call(number, fd, parts, count, offset, 0L, flags); break; /* pwritev, pwritev2 */
    }
    if (rec != NULL) {
        finish(rec, result);
        pthread_mutex_unlock(&lock);
    }
    return result;
}

/* Handle ftruncate (`mode` is -1) and fallocate (`mode` is its mode argument). */
static int length_call(int fd, int64_t offset, int64_t length, int mode)
{
    struct stat info;
    char full[PATH_MAX];
    const char *name = fd_to_relative(fd, &info, full);
    if (name != NULL && apply_rules(TRUNCATE, name) != 0)
        return -1;
    struct record *rec = NULL;
    if (name != NULL && mode > 0 && mode != FALLOC_FL_KEEP_SIZE)
        abort_unsupported("fallocate that changes bytes", name);
    if (name != NULL && mode != FALLOC_FL_KEEP_SIZE && should_journal(name)) {
        pthread_mutex_lock(&lock);
        if (fstat(fd, &info) != 0)
            die("fstat failed", name);
        int64_t new_length = mode < 0 ? length : offset + length > info.st_size ? offset + length : info.st_size;
        size_t old = new_length < info.st_size ? (size_t)(info.st_size - new_length) : 0;
        rec = new_record(TRUNCATE, name, NULL, old, 0);
        rec->inode = info.st_ino, rec->offset = new_length, rec->size_before = info.st_size;
        save_old_bytes(rec, fd, new_length, old, name);
        publish(rec);
    }
    long result = mode < 0 ? system_call(SYS_ftruncate, fd, length)
                           : system_call(SYS_fallocate, fd, (long)mode, offset, length);
    if (rec != NULL) {
        finish(rec, result);
        pthread_mutex_unlock(&lock);
    }
    return (int)result;
}

/* Handle fsync, fdatasync and syncfs. The call runs without the lock, and does not cover concurrent writes. */
static int sync_call(long number, int fd)
{
    struct stat info;
    char full[PATH_MAX];
    const char *name = fd_to_relative(fd, &info, full);
    if (name != NULL && apply_rules(SYNC, name) != 0) {
        int error = errno;
        if (should_journal(name)) {
            pthread_mutex_lock(&lock);
            struct record *failed = new_record(SYNC, name, NULL, 0, 0);
            failed->inode = info.st_ino, failed->aux = S_ISDIR(info.st_mode);
            publish(failed);
            errno = error;
            finish(failed, -1);
            pthread_mutex_unlock(&lock);
        }
        errno = error;
        return -1;
    }
    struct record *rec = NULL;
    if (name != NULL && should_journal(name)) {
        pthread_mutex_lock(&lock);
        rec = new_record(number == SYS_syncfs ? SYNC_ALL : SYNC, name, NULL, 0, 0);
        rec->inode = info.st_ino, rec->aux = S_ISDIR(info.st_mode);
        publish(rec);
        pthread_mutex_unlock(&lock);
    }
    long result = system_call(number, fd);
    if (rec != NULL) {
        rec->offset = (int64_t)__atomic_load_n(&journal->tail, __ATOMIC_ACQUIRE);
        finish(rec, result);
    }
    return (int)result;
}

/* ------------------------------------------------------------------------------------------- directory entries --- */

/* Hard-link a file into the graveyard before it is unlinked or replaced. */
static void link_to_graveyard(const char *full, uint64_t inode)
{
    char grave[PATH_MAX + 32];
    snprintf(grave, sizeof grave, "%s/%llu", graveyard, (unsigned long long)inode);
    if (system_call(SYS_linkat, AT_FDCWD, full, AT_FDCWD, grave, 0L) != 0 && errno != EEXIST)
        die("cannot link into the graveyard", full);
}

static int open_call(int directory, const char *path, int flags, mode_t mode)
{
    char full[PATH_MAX];
    struct stat info;
    int changes = (flags & (O_CREAT | O_TRUNC)) != 0;
    int writes = (flags & O_ACCMODE) != O_RDONLY || changes;
    const char *name = writes ? path_to_relative(directory, path, full) : NULL;
    struct record *rec = NULL;
    if (name != NULL && ((flags & O_TMPFILE) == O_TMPFILE || flags & O_DSYNC))
        abort_unsupported("open with O_TMPFILE, O_SYNC or O_DSYNC", name);
    if (name != NULL && changes) {
        int exists = lstat(full, &info) == 0;
        if (!exists && (flags & O_CREAT) && apply_rules(CREATE, name) != 0)
            return -1;
        if (exists && flags & O_TRUNC && apply_rules(TRUNCATE, name) != 0)
            return -1;
        if (exists && S_ISLNK(info.st_mode))
            abort_unsupported("open through a symbolic link", name);
        if (should_journal(name)) {
            pthread_mutex_lock(&lock);
            exists = lstat(full, &info) == 0;
            if (!exists && flags & O_CREAT) {
                rec = new_record(CREATE, name, NULL, 0, 0);
                publish(rec);
            } else if (exists && flags & O_TRUNC && S_ISREG(info.st_mode)) {
                int reader = (int)system_call(SYS_openat, AT_FDCWD, full, O_RDONLY | O_CLOEXEC, 0);
                if (reader < 0)
                    die("cannot open the file to be truncated", name);
                rec = new_record(TRUNCATE, name, NULL, (size_t)info.st_size, 0);
                rec->inode = info.st_ino, rec->size_before = info.st_size;
                read_fully(reader, old_bytes(rec), (size_t)info.st_size, 0, name);
                system_call(SYS_close, reader);
                publish(rec);
            }
            if (rec == NULL)
                pthread_mutex_unlock(&lock);
        }
    }
    int fd = (int)system_call(SYS_openat, directory, path, flags, mode);
    if (rec != NULL) {
        if (fd >= 0 && fstat(fd, &info) == 0)
            rec->inode = info.st_ino;
        finish(rec, fd);
        pthread_mutex_unlock(&lock);
    }
    return fd;
}

static int unlink_call(int directory, const char *path, int flags)
{
    char full[PATH_MAX];
    struct stat info;
    const char *name = path_to_relative(directory, path, full);
    enum kind kind = flags & AT_REMOVEDIR ? RMDIR : UNLINK;
    if (name == NULL)
        return (int)system_call(SYS_unlinkat, directory, path, flags);
    if (apply_rules(kind, name) != 0)
        return -1;
    if (!should_journal(name) || lstat(full, &info) != 0)
        return (int)system_call(SYS_unlinkat, directory, path, flags);
    pthread_mutex_lock(&lock);
    struct record *rec = new_record(kind, name, NULL, 0, 0);
    rec->inode = info.st_ino;
    if (kind == UNLINK && S_ISREG(info.st_mode))
        link_to_graveyard(full, info.st_ino);
    publish(rec);
    int result = (int)system_call(SYS_unlinkat, directory, path, flags);
    finish(rec, result);
    pthread_mutex_unlock(&lock);
    return result;
}

static size_t parent_size(const char *name)
{
    const char *slash = strrchr(name, '/');
    return slash ? (size_t)(slash - name) : 0;
}

static int rename_call(int from_directory, const char *from, int to_directory, const char *to, unsigned flags)
{
    char from_full[PATH_MAX], to_full[PATH_MAX];
    struct stat info, target;
    const char *name = path_to_relative(from_directory, from, from_full);
    const char *second = path_to_relative(to_directory, to, to_full);
    if (name == NULL && second == NULL)
        return (int)system_call(SYS_renameat2, from_directory, from, to_directory, to, flags);
    if (apply_rules(RENAME, second ? second : name) != 0)
        return -1;
    struct record *rec = NULL;
    if (should_journal(second ? second : name)) {
        if (name == NULL || second == NULL || flags || parent_size(name) != parent_size(second) ||
            strncmp(name, second, parent_size(name)) != 0)
            abort_unsupported("rename across directories, or with flags", from);
        pthread_mutex_lock(&lock);
        if (lstat(from_full, &info) == 0) {
            int replaces = lstat(to_full, &target) == 0;
            if (S_ISDIR(info.st_mode)) {
                pthread_mutex_unlock(&lock);
                abort_unsupported("rename of a directory", name);
            }
            rec = new_record(RENAME, name, second, 0, 0);
            rec->inode = info.st_ino;
            if (replaces) {
                rec->aux = target.st_ino;
                link_to_graveyard(to_full, target.st_ino);
            }
            publish(rec);
        } else {
            pthread_mutex_unlock(&lock);
        }
    }
    int result = (int)system_call(SYS_renameat2, from_directory, from, to_directory, to, flags);
    if (rec != NULL) {
        finish(rec, result);
        pthread_mutex_unlock(&lock);
    }
    return result;
}

static int link_call(int from_directory, const char *from, int to_directory, const char *to, int flags)
{
    char from_full[PATH_MAX], to_full[PATH_MAX];
    struct stat info;
    const char *name = path_to_relative(from_directory, from, from_full);
    const char *second = path_to_relative(to_directory, to, to_full);
    if (second != NULL && apply_rules(LINK, second) != 0)
        return -1;
    struct record *rec = NULL;
    if (second != NULL && should_journal(second)) {
        if (name == NULL)
            abort_unsupported("link from outside", second);
        pthread_mutex_lock(&lock);
        if (lstat(from_full, &info) == 0 && S_ISREG(info.st_mode)) {
            rec = new_record(LINK, name, second, 0, 0);
            rec->inode = info.st_ino;
            publish(rec);
        } else {
            pthread_mutex_unlock(&lock);
        }
    }
    int result = (int)system_call(SYS_linkat, from_directory, from, to_directory, to, flags);
    if (rec != NULL) {
        finish(rec, result);
        pthread_mutex_unlock(&lock);
    }
    return result;
}

static int mkdir_call(int directory, const char *path, mode_t mode)
{
    char full[PATH_MAX];
    struct stat info;
    const char *name = path_to_relative(directory, path, full);
    if (name == NULL)
        return (int)system_call(SYS_mkdirat, directory, path, mode);
    if (apply_rules(MKDIR, name) != 0)
        return -1;
    if (!should_journal(name))
        return (int)system_call(SYS_mkdirat, directory, path, mode);
    pthread_mutex_lock(&lock);
    struct record *rec = new_record(MKDIR, name, NULL, 0, 0);
    publish(rec);
    int result = (int)system_call(SYS_mkdirat, directory, path, mode);
    if (result == 0 && lstat(full, &info) == 0)
        rec->inode = info.st_ino;
    finish(rec, result);
    pthread_mutex_unlock(&lock);
    return result;
}

/* Abort if journaling is on and the descriptor refers to a file under the root. */
static void reject_descriptor(const char *call, int fd)
{
    struct stat info;
    char full[PATH_MAX];
    const char *name = fd_to_relative(fd, &info, full);
    if (name != NULL && journal != NULL)
        abort_unsupported(call, name);
}

static void reject_path(const char *call, int directory, const char *path)
{
    char full[PATH_MAX];
    const char *name = path_to_relative(directory, path, full);
    if (name != NULL && journal != NULL)
        abort_unsupported(call, name);
}

/* --------------------------------------------------------------------------------------- intercepted functions --- */

#define ONE_IOVEC(data, size) (&(struct iovec){(void *)(data), (size)})
#define MODE(last) ({ mode_t m = 0; if (flags & (O_CREAT | __O_TMPFILE)) { va_list ap; va_start(ap, last); \
                      m = va_arg(ap, mode_t); va_end(ap); } m; })
#define INIT ensure_init()

EXPORT int open(const char *path, int flags, ...) { INIT; return open_call(AT_FDCWD, path, flags, MODE(flags)); }
EXPORT int open64(const char *path, int flags, ...) { INIT; return open_call(AT_FDCWD, path, flags, MODE(flags)); }
EXPORT int openat(int at, const char *path, int flags, ...) { INIT; return open_call(at, path, flags, MODE(flags)); }
EXPORT int openat64(int at, const char *path, int flags, ...) { INIT; return open_call(at, path, flags, MODE(flags)); }
EXPORT int __open_2(const char *path, int flags) { INIT; return open_call(AT_FDCWD, path, flags, 0); }
EXPORT int __open64_2(const char *path, int flags) { INIT; return open_call(AT_FDCWD, path, flags, 0); }
EXPORT int __openat_2(int at, const char *path, int flags) { INIT; return open_call(at, path, flags, 0); }
EXPORT int __openat64_2(int at, const char *path, int flags) { INIT; return open_call(at, path, flags, 0); }
#define CREAT_FLAGS (O_CREAT | O_WRONLY | O_TRUNC)
EXPORT int creat(const char *path, mode_t mode) { INIT; return open_call(AT_FDCWD, path, CREAT_FLAGS, mode); }
EXPORT int creat64(const char *path, mode_t mode) { INIT; return open_call(AT_FDCWD, path, CREAT_FLAGS, mode); }

EXPORT ssize_t pread64(int fd, void *data, size_t size, off64_t at) { INIT; return read_call(fd, data, size, at); }
EXPORT ssize_t pread(int fd, void *data, size_t size, off_t at) { return pread64(fd, data, size, at); }

EXPORT ssize_t write(int fd, const void *data, size_t size)
{
    INIT;
    return write_call(SYS_write, fd, ONE_IOVEC(data, size), 1, AT_POSITION, 0);
}
EXPORT ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at)
{
    INIT;
    return write_call(SYS_pwrite64, fd, ONE_IOVEC(data, size), 1, at, 0);
}
EXPORT ssize_t pwrite(int fd, const void *data, size_t size, off_t at) { return pwrite64(fd, data, size, at); }
EXPORT ssize_t writev(int fd, const struct iovec *parts, int count)
{
    INIT;
    return write_call(SYS_writev, fd, parts, count, AT_POSITION, 0);
}
EXPORT ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t at)
{
    INIT;
    return write_call(SYS_pwritev, fd, parts, count, at, 0);
}
EXPORT ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at)
{
    return pwritev64(fd, parts, count, at);
}
EXPORT ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t at, int flags)
{
    INIT;
    return write_call(SYS_pwritev2, fd, parts, count, at, flags);
}
EXPORT ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t at, int flags)
{
    return pwritev64v2(fd, parts, count, at, flags);
}

EXPORT int ftruncate64(int fd, off64_t length) { INIT; return length_call(fd, 0, length, -1); }
EXPORT int ftruncate(int fd, off_t length) { return ftruncate64(fd, length); }
EXPORT int fallocate64(int fd, int mode, off64_t at, off64_t size) { INIT; return length_call(fd, at, size, mode); }
EXPORT int fallocate(int fd, int mode, off_t at, off_t size) { return fallocate64(fd, mode, at, size); }
EXPORT int posix_fallocate64(int fd, off64_t at, off64_t size) { return fallocate64(fd, 0, at, size) ? errno : 0; }
EXPORT int posix_fallocate(int fd, off_t at, off_t size) { return posix_fallocate64(fd, at, size); }
EXPORT int truncate64(const char *path, off64_t length)
{
    INIT;
    int fd = open_call(AT_FDCWD, path, O_WRONLY | O_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    int result = length_call(fd, 0, length, -1), error = errno;
    system_call(SYS_close, fd);
    errno = error;
    return result;
}
EXPORT int truncate(const char *path, off_t length) { return truncate64(path, length); }

EXPORT int fsync(int fd) { INIT; return sync_call(SYS_fsync, fd); }
EXPORT int fdatasync(int fd) { INIT; return sync_call(SYS_fdatasync, fd); }
EXPORT int syncfs(int fd) { INIT; return sync_call(SYS_syncfs, fd); }
/* sync and sync_file_range guarantee no durability, so they are not intercepted and mark nothing as synced. */

EXPORT int unlink(const char *path) { INIT; return unlink_call(AT_FDCWD, path, 0); }
EXPORT int unlinkat(int at, const char *path, int flags) { INIT; return unlink_call(at, path, flags); }
EXPORT int rmdir(const char *path) { INIT; return unlink_call(AT_FDCWD, path, AT_REMOVEDIR); }
EXPORT int remove(const char *path)
{
    INIT;
    int result = unlink_call(AT_FDCWD, path, 0);
    return result != 0 && (errno == EISDIR || errno == EPERM) ? unlink_call(AT_FDCWD, path, AT_REMOVEDIR) : result;
}
EXPORT int rename(const char *from, const char *to) { INIT; return rename_call(AT_FDCWD, from, AT_FDCWD, to, 0); }
EXPORT int renameat(int at, const char *from, int to_at, const char *to)
{
    INIT;
    return rename_call(at, from, to_at, to, 0);
}
EXPORT int renameat2(int at, const char *from, int to_at, const char *to, unsigned flags)
{
    INIT;
    return rename_call(at, from, to_at, to, flags);
}
EXPORT int link(const char *from, const char *to) { INIT; return link_call(AT_FDCWD, from, AT_FDCWD, to, 0); }
EXPORT int linkat(int at, const char *from, int to_at, const char *to, int flags)
{
    INIT;
    return link_call(at, from, to_at, to, flags);
}
EXPORT int mkdir(const char *path, mode_t mode) { INIT; return mkdir_call(AT_FDCWD, path, mode); }
EXPORT int mkdirat(int at, const char *path, mode_t mode) { INIT; return mkdir_call(at, path, mode); }

/* ------------------------------------------------------------------- functions that are unsupported under root --- */

#define REAL(type, name) ((type)dlsym(RTLD_NEXT, name))
#define STDIO_WRITES(mode) (strpbrk(mode, "wa+") != NULL)

EXPORT FILE *fopen64(const char *path, const char *mode)
{
    INIT;
    if (STDIO_WRITES(mode))
        reject_path("fopen", AT_FDCWD, path);
    return REAL(FILE * (*)(const char *, const char *), "fopen64")(path, mode);
}
EXPORT FILE *fopen(const char *path, const char *mode) { return fopen64(path, mode); }
EXPORT FILE *freopen64(const char *path, const char *mode, FILE *file)
{
    INIT;
    if (path != NULL && STDIO_WRITES(mode))
        reject_path("freopen", AT_FDCWD, path);
    return REAL(FILE * (*)(const char *, const char *, FILE *), "freopen64")(path, mode, file);
}
EXPORT FILE *freopen(const char *path, const char *mode, FILE *file) { return freopen64(path, mode, file); }
EXPORT FILE *fdopen(int fd, const char *mode)
{
    INIT;
    if (STDIO_WRITES(mode))
        reject_descriptor("fdopen", fd);
    return REAL(FILE * (*)(int, const char *), "fdopen")(fd, mode);
}
EXPORT void *mmap64(void *at, size_t size, int protection, int flags, int fd, off64_t offset)
{
    INIT;
    if (protection & PROT_WRITE && flags & MAP_SHARED && !(flags & MAP_ANONYMOUS))
        reject_descriptor("mmap", fd);
    return (void *)system_call(SYS_mmap, at, size, (long)protection, (long)flags, (long)fd, offset);
}
EXPORT void *mmap(void *at, size_t size, int protection, int flags, int fd, off_t offset)
{
    return mmap64(at, size, protection, flags, fd, offset);
}
EXPORT ssize_t copy_file_range(int from, off64_t *from_at, int to, off64_t *to_at, size_t size, unsigned flags)
{
    INIT;
    reject_descriptor("copy_file_range", to);
    return system_call(SYS_copy_file_range, from, from_at, to, to_at, size, flags);
}
EXPORT ssize_t sendfile64(int to, int from, off64_t *at, size_t size)
{
    INIT;
    reject_descriptor("sendfile", to);
    return system_call(SYS_sendfile, to, from, at, size);
}
EXPORT ssize_t sendfile(int to, int from, off_t *at, size_t size) { return sendfile64(to, from, at, size); }
EXPORT ssize_t splice(int from, off64_t *from_at, int to, off64_t *to_at, size_t size, unsigned flags)
{
    INIT;
    reject_descriptor("splice", to);
    return system_call(SYS_splice, from, from_at, to, to_at, size, flags);
}
EXPORT int symlinkat(const char *target, int at, const char *path)
{
    INIT;
    reject_path("symlink", at, path);
    return (int)system_call(SYS_symlinkat, target, at, path);
}
EXPORT int symlink(const char *target, const char *path) { return symlinkat(target, AT_FDCWD, path); }
EXPORT int mknodat(int at, const char *path, mode_t mode, dev_t device)
{
    INIT;
    reject_path("mknod", at, path);
    return (int)system_call(SYS_mknodat, at, path, mode, device);
}
EXPORT int mknod(const char *path, mode_t mode, dev_t device) { return mknodat(AT_FDCWD, path, mode, device); }

/* Intercept system calls that are made by number. */
EXPORT long syscall(long number, ...)
{
    va_list ap;
    va_start(ap, number);
    long a = va_arg(ap, long), b = va_arg(ap, long), c = va_arg(ap, long);
    long d = va_arg(ap, long), e = va_arg(ap, long), f = va_arg(ap, long);
    va_end(ap);
    INIT;
    switch (number) {
    case SYS_io_uring_setup: errno = ENOSYS; return -1;
    case SYS_write: return write(a, (const void *)b, (size_t)c);
    case SYS_pwrite64: return pwrite64((int)a, (const void *)b, (size_t)c, d);
    case SYS_writev: return writev((int)a, (const struct iovec *)b, (int)c);
    case SYS_openat: return open_call((int)a, (const char *)b, (int)c, (mode_t)d);
    case SYS_fsync: return fsync((int)a);
    case SYS_fdatasync: return fdatasync((int)a);
    case SYS_ftruncate: return ftruncate64((int)a, b);
    case SYS_fallocate: return fallocate64((int)a, (int)b, c, d);
    case SYS_renameat2: return renameat2((int)a, (const char *)b, (int)c, (const char *)d, (unsigned)e);
    case SYS_unlinkat: return unlinkat((int)a, (const char *)b, (int)c);
    case SYS_copy_file_range: reject_descriptor("copy_file_range", (int)c); break;
    case SYS_pwritev: case SYS_pwritev2: reject_descriptor("pwritev by number", (int)a); break;
    case SYS_sendfile: reject_descriptor("sendfile", (int)a); break;
    case SYS_splice: reject_descriptor("splice", (int)c); break;
    default: break;
    }
    return system_call(number, a, b, c, d, e, f);
}
