// Puts the time of day of a process AHEAD seconds forward. Linux has no namespace for that clock.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <bits/types/struct_timespec.h>

// Defines `next`, the function of the C library that the present one replaces.
#define NEXT static int (*next)(long, long, long, long); if (!next) next = dlsym(RTLD_NEXT, __func__)

// No other clock has run for 30 years.
static int is_time_of_day(const struct timespec *time) { return time->tv_sec > 1000000000; }

int clock_gettime(int clock, struct timespec *time) {
    NEXT;
    int result = next(clock, (long)time, 0, 0);
    if (result == 0 && is_time_of_day(time)) time->tv_sec += AHEAD;
    return result;
}

int gettimeofday(struct timespec *time, void *zone) {
    clock_gettime(0, time);
    time->tv_nsec /= 1000;
    return 0;
}

// GlusterFS takes the times of files from this one.
int timespec_get(struct timespec *time, int base) { return clock_gettime(0, time) == 0 ? base : 0; }

long time(long *seconds) {
    struct timespec now;
    clock_gettime(0, &now);
    return seconds ? *seconds = now.tv_sec : now.tv_sec;
}

// The kernel compares a deadline with its own clock.
#define REAL(time) (long)&(struct timespec){time->tv_sec - is_time_of_day(time) * AHEAD, time->tv_nsec}

int pthread_cond_timedwait(long condition, long mutex, const struct timespec *deadline) {
    NEXT;
    return next(condition, mutex, REAL(deadline), 0);
}

int pthread_cond_clockwait(long condition, long mutex, int clock, const struct timespec *deadline) {
    NEXT;
    return next(condition, mutex, clock, REAL(deadline));
}
