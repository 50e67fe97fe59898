/* See `slow_disk::delay_syncs`, which sets the two variables. */

#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_late(long system_call, int file) {
    int delay_us = atoi(getenv("HOLDFAST_TEST_SYNC_DELAY_US") ?: "0");
    if (delay_us) usleep(delay_us);
    while (access(getenv("HOLDFAST_TEST_SYNCS_HANG_WHILE") ?: "", F_OK) == 0) usleep(10000);
    return syscall(system_call, file);
}

int fsync(int file) { return sync_late(SYS_fsync, file); }
int fdatasync(int file) { return sync_late(SYS_fdatasync, file); }
