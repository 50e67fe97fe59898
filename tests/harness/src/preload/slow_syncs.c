/* See `slow_disk::for_smbd`, which defines DELAY_US, LOG and BACKGROUND_THREAD. */

#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static uint64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000ULL + now.tv_nsec;
}

static int sync_late(long system_call, int file) {
    uint64_t times[2] = {now_ns()};
    if (DELAY_US) usleep(DELAY_US);
    int result = syscall(system_call, file);
    int error = errno;
    times[1] = now_ns();

    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    if (strcmp(thread, BACKGROUND_THREAD) != 0) {
        int log = open(LOG, O_WRONLY | O_APPEND);
        if (write(log, times, sizeof times) > 0) close(log);
    }
    errno = error;
    return result;
}

int fsync(int file) { return sync_late(SYS_fsync, file); }
int fdatasync(int file) { return sync_late(SYS_fdatasync, file); }
int syncfs(int file) { return sync_late(SYS_syncfs, file); }
