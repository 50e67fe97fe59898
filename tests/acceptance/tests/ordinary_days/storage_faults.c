// Lets the storage of one machine fail, also for files that are open. All its programs preload this library.
//
// The fault is the target of a symbolic link, which changes atomically: "ERRNO MILLISECONDS DIRECTORY". Each
// call in that directory waits so long, or until the link is removed. Then it fails, unless ERRNO is 0.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#define FAULT "/etc/storage-fault"
#define STEP_MS 10

static int read_link(const char *link, char target[PATH_MAX]) {
    ssize_t len = readlink(link, target, PATH_MAX - 1);
    target[len < 0 ? 0 : len] = 0;
    return len > 0;
}

static int is_in(const char *directory, int fd, const char *path) {
    char link[32] = "/proc/self/cwd", target[PATH_MAX];
    if (!path || path[0] != '/') {
        if (fd != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        read_link(link, target);
        path = target;
    }
    size_t len = strlen(directory);
    return strncmp(path, directory, len) == 0 && (path[len] == '/' || path[len] == 0);
}

// Waits, and returns the error of a call, or 0.
static int apply_fault(int fd, const char *path) {
    char fault[PATH_MAX];
    int error, delay_ms, directory_at;
    if (!read_link(FAULT, fault)) return 0;
    if (sscanf(fault, "%d %d %n", &error, &delay_ms, &directory_at) != 2) return 0;
    if (!is_in(fault + directory_at, fd, path)) return 0;
    for (; delay_ms > 0 && read_link(FAULT, fault); delay_ms -= STEP_MS) usleep(STEP_MS * 1000);
    return error;
}

// All these functions take at most five integers or pointers. The label avoids their declared types.
#define REPLACE(name, fd, path, failure)                               \
    long faulty_##name(long, long, long, long, long) __asm__(#name);   \
    long faulty_##name(long a, long b, long c, long d, long e) {       \
        static long (*next)(long, long, long, long, long);             \
        int before = errno;                                            \
        if (!next) next = dlsym(RTLD_NEXT, #name);                     \
        int error = apply_fault(fd, (const char *)path);               \
        errno = error ? error : before;                                \
        return error ? failure : next(a, b, c, d, e);                  \
    }
#define BY_PATH(name) REPLACE(name, AT_FDCWD, a, -1)
#define BY_FD(name) REPLACE(name, a, NULL, -1)
#define BY_BOTH(name) REPLACE(name, a, b, -1)

BY_PATH(open) BY_PATH(open64) BY_PATH(stat) BY_PATH(stat64) BY_PATH(lstat) BY_PATH(lstat64)
BY_PATH(statfs) BY_PATH(statfs64) BY_PATH(statvfs) BY_PATH(statvfs64)
BY_PATH(access) BY_PATH(chdir) BY_PATH(getxattr)
BY_FD(pread) BY_FD(pread64) BY_FD(pwrite) BY_FD(pwrite64) BY_FD(ftruncate) BY_FD(ftruncate64)
BY_FD(fstat) BY_FD(fstat64) BY_FD(fstatfs) BY_FD(fstatfs64) BY_FD(fstatvfs) BY_FD(fstatvfs64)
BY_FD(fsync) BY_FD(fdatasync) BY_FD(syncfs) BY_FD(fgetxattr) BY_FD(fsetxattr)
BY_BOTH(openat) BY_BOTH(openat64) BY_BOTH(fstatat) BY_BOTH(fstatat64) BY_BOTH(statx)
BY_BOTH(faccessat) BY_BOTH(mkdirat) BY_BOTH(renameat) BY_BOTH(unlinkat)
REPLACE(opendir, AT_FDCWD, a, 0)
