/* Records what a process does to the files below RECORD_ROOT, in order, at the end of the file RECORD_TO.

   Loaded by LD_PRELOAD. A record is the line "CALL NUMBER LENGTH PATH" and LENGTH bytes more: what was written, or a
   rename's new path. It is made before the call returns, so whatever the process does next stands behind it.

   Only calls that Python and SQLite make today are here. recording.py finds out if that is no longer enough. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static const char *root;
static int record = -1;
static pthread_mutex_t in_order = PTHREAD_MUTEX_INITIALIZER; /* Held by a call until it is recorded. */

__attribute__((constructor)) static void begin(void) {
    root = getenv("RECORD_ROOT");
    const char *path = getenv("RECORD_TO");
    if (root && path)
        record = syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
}

static int is_ours(const char *path) {
    size_t length = root ? strlen(root) : 0;
    return record >= 0 && !strncmp(path, root, length) && (path[length] == '/' || !path[length]);
}

/* Finds the path of an open file. False for sockets, files elsewhere, and files that no longer have a name. The kernel
   calls a file that has no name yet "#NUMBER (deleted)", in its folder; here it is "#NUMBER". */
static int find_ours(int file, char path[PATH_MAX]) {
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, PATH_MAX - 1);
    if (length < 0)
        return 0;
    path[length] = 0;
    char *end = strstr(path, " (deleted)"), *name = strrchr(path, '/');
    if (end && name && name[1] == '#')
        *end = 0;
    return is_ours(path) && !strstr(path, " (deleted)");
}

static int find_in(int folder, const char *name, char path[PATH_MAX]) {
    if (!find_ours(folder, path) || strlen(path) + strlen(name) + 2 > PATH_MAX)
        return 0;
    strcat(strcat(path, "/"), name);
    return 1;
}

static long noted(long result, const char *call, long number, const char *path, const void *more, size_t length) {
    char line[PATH_MAX + 64];
    if (result >= 0) {
        int size = snprintf(line, sizeof line, "%s %ld %zu %s\n", call, number, length, path);
        struct iovec parts[] = {{line, size}, {(void *)more, length}};
        if (syscall(SYS_writev, record, parts, 2) != (long)(size + length))
            abort(); /* Half a record would be misread. */
    }
    pthread_mutex_unlock(&in_order);
    return result;
}

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int is_unnamed = (flags & O_TMPFILE) == O_TMPFILE;
    int mode = flags & O_CREAT || is_unnamed ? va_arg(rest, int) : 0;
    va_end(rest);
    if (is_unnamed && is_ours(path)) {
        char given[PATH_MAX] = "";
        pthread_mutex_lock(&in_order);
        int file = syscall(SYS_openat, AT_FDCWD, path, flags, mode);
        if (file >= 0)
            find_ours(file, given);
        return noted(file, "unnamed", 0, given, "", 0);
    }
    if (!(flags & (O_CREAT | O_TRUNC)) || !is_ours(path))
        return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    pthread_mutex_lock(&in_order);
    int file = syscall(SYS_openat, AT_FDCWD, path, flags, mode);
    return noted(file, flags & O_TRUNC ? "empty" : "create", 0, path, "", 0);
}

ssize_t write(int file, const void *content, size_t count) {
    char path[PATH_MAX];
    if (!find_ours(file, path))
        return syscall(SYS_write, file, content, count);
    pthread_mutex_lock(&in_order);
    off_t offset = lseek(file, 0, SEEK_CUR);
    ssize_t written = syscall(SYS_write, file, content, count);
    return noted(written, "write", offset, path, content, written < 0 ? 0 : written);
}

ssize_t pwrite64(int file, const void *content, size_t count, off_t offset) {
    char path[PATH_MAX];
    if (!find_ours(file, path))
        return syscall(SYS_pwrite64, file, content, count, offset);
    pthread_mutex_lock(&in_order);
    ssize_t written = syscall(SYS_pwrite64, file, content, count, offset);
    return noted(written, "write", offset, path, content, written < 0 ? 0 : written);
}

int ftruncate64(int file, off_t size) {
    char path[PATH_MAX];
    if (!find_ours(file, path))
        return syscall(SYS_ftruncate, file, size);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_ftruncate, file, size), "truncate", size, path, "", 0);
}

static int sync_by(long number, int file) {
    char path[PATH_MAX];
    if (!find_ours(file, path))
        return syscall(number, file);
    pthread_mutex_lock(&in_order);
    return noted(syscall(number, file), "sync", 0, path, "", 0);
}

int fsync(int file) { return sync_by(SYS_fsync, file); }
int fdatasync(int file) { return sync_by(SYS_fdatasync, file); }

int rename(const char *old, const char *new) {
    if (!is_ours(old))
        return syscall(SYS_renameat2, AT_FDCWD, old, AT_FDCWD, new, 0);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_renameat2, AT_FDCWD, old, AT_FDCWD, new, 0), "rename", 0, old, new, strlen(new));
}

int renameat(int old_folder, const char *old, int new_folder, const char *new) {
    char from[PATH_MAX], to[PATH_MAX];
    if (!find_in(old_folder, old, from) || !find_in(new_folder, new, to))
        return syscall(SYS_renameat2, old_folder, old, new_folder, new, 0);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_renameat2, old_folder, old, new_folder, new, 0), "rename", 0, from, to, strlen(to));
}

/* Gives a file a second name, or its first. */
int linkat(int old_folder, const char *old, int new_folder, const char *new, int flags) {
    char from[PATH_MAX], to[PATH_MAX];
    int file;
    if (is_ours(old))
        return link(old, new);
    if (sscanf(old, "/proc/self/fd/%d", &file) != 1 || !find_ours(file, from) || !find_in(new_folder, new, to))
        return syscall(SYS_linkat, old_folder, old, new_folder, new, flags);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_linkat, old_folder, old, new_folder, new, flags), "link", 0, from, to, strlen(to));
}

int link(const char *old, const char *new) {
    if (!is_ours(old))
        return syscall(SYS_linkat, AT_FDCWD, old, AT_FDCWD, new, 0);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_linkat, AT_FDCWD, old, AT_FDCWD, new, 0), "link", 0, old, new, strlen(new));
}

int unlink(const char *path) {
    if (!is_ours(path))
        return syscall(SYS_unlinkat, AT_FDCWD, path, 0);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_unlinkat, AT_FDCWD, path, 0), "remove", 0, path, "", 0);
}

int mkdir(const char *path, mode_t mode) {
    if (!is_ours(path))
        return syscall(SYS_mkdirat, AT_FDCWD, path, mode);
    pthread_mutex_lock(&in_order);
    return noted(syscall(SYS_mkdirat, AT_FDCWD, path, mode), "folder", 0, path, "", 0);
}

/* The names by which Python or SQLite, built with 64-bit offsets or without, call the same functions. */
int open64(const char *path, int flags, ...) __attribute__((alias("open")));
ssize_t pwrite(int file, const void *content, size_t count, off_t offset) __attribute__((alias("pwrite64")));
int ftruncate(int file, off_t size) __attribute__((alias("ftruncate64")));
