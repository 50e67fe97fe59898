/* Lets a process of smbd hang in the middle of a request. `busy::sweep` defines DIRECTORY and HANGS_AT.
 *
 * An event is a change of a file, a sync, or a message to or from the sidecar. If DIRECTORY has a file that is named
 * after the port of the process's client, each event appends a byte to it. At HANGS_AT bytes, the thread hangs. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sys/syscall.h>

/* The headers that declare the functions below are not included, because they have other argument types. */
long syscall(long number, ...);
int pause(void);
int snprintf(char *text, unsigned long len, const char *format, ...);

enum { AT_CWD = -100, WRITE_APPEND = 02001, CREAT = 0100, FROM_HERE = 1, INET = 2 };

static int client_port(void) {
    static long found_in;
    static int port;
    for (int fd = 0; found_in != syscall(SYS_getpid) && fd < 100; fd++) {
        unsigned char peer[128];
        unsigned len = sizeof peer;
        if (syscall(SYS_getpeername, fd, peer, &len) == 0 && peer[0] == INET) {
            port = peer[2] << 8 | peer[3];
            found_in = syscall(SYS_getpid);
        }
    }
    return port;
}

static void event(void) {
    int error = errno;
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", DIRECTORY, client_port());
    long file = syscall(SYS_openat, AT_CWD, path, WRITE_APPEND);
    if (file >= 0) {
        syscall(SYS_write, file, ".", 1);
        long len = syscall(SYS_lseek, file, 0, FROM_HERE);
        syscall(SYS_close, file);
        while (len >= HANGS_AT) pause();
    }
    errno = error;
}

#define HOOK(type, name, is_event)                                                   \
    type name(long a, long b, long c, long d, long e) {                              \
        static type (*real)(long, long, long, long, long);                           \
        if (!real) real = dlsym(RTLD_NEXT, #name);                                   \
        type result = real(a, b, c, d, e);                                           \
        if (result >= 0 && (is_event)) event();                                      \
        return result;                                                               \
    }

HOOK(int, openat, c & CREAT)
HOOK(int, openat64, c & CREAT)
HOOK(int, mkdirat, 1)
HOOK(long, pwrite, c >= 65536)
HOOK(long, pwrite64, c >= 65536)
HOOK(int, ftruncate, 1)
HOOK(int, ftruncate64, 1)
HOOK(int, futimens, 1)
HOOK(int, unlinkat, 1)
HOOK(int, fsync, 1)
HOOK(int, fdatasync, 1)
HOOK(long, send, 1)
HOOK(long, recv, 1)
HOOK(int, renameat, 1)
HOOK(int, renameat2, 1)
