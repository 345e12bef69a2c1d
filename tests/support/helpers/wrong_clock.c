/* Sets a host's clock AHEAD seconds ahead, for each program that preloads this library.
 *
 * Linux has no namespace for the time of day. libfaketime would also move the times of installed
 * files, so that Python would compile torch in each process. Here, root's files keep their times.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

typedef struct timespec Time;

static void *find_in_libc(const char *name) {
    /* Without a version, some linkers return the condition variables from before glibc 2.3.2. */
    void *found = dlvsym(RTLD_NEXT, name, "GLIBC_2.3.2");
    return found ? found : dlsym(RTLD_NEXT, name);
}

#define LIBC(name) \
    ({ static __typeof__(name) *real; real ? real : (real = find_in_libc(#name)); })

/* The time of day. */

int clock_gettime(clockid_t clock, Time *now) {
    int failed = LIBC(clock_gettime)(clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += AHEAD;
    return failed;
}

int gettimeofday(struct timeval *now, void *zone) {
    int failed = LIBC(gettimeofday)(now, zone);
    now->tv_sec += AHEAD;
    return failed;
}

time_t time(time_t *copy) {
    time_t now = LIBC(time)(NULL) + AHEAD;
    return copy ? *copy = now : now;
}

/* Deadlines. A condition variable does not tell its clock, but no machine has run for 30 years. */

static Time for_kernel(Time deadline) {
    if (deadline.tv_sec > 1000000000 && deadline.tv_sec < 9000000000) deadline.tv_sec -= AHEAD;
    return deadline;
}

#define WAITS(name, parameters, ...) \
    int name parameters { Time end = for_kernel(*until); return LIBC(name)(__VA_ARGS__); }

WAITS(sem_timedwait, (sem_t *s, const Time *until), s, &end)
WAITS(sem_clockwait, (sem_t *s, clockid_t clock, const Time *until), s, clock, &end)
WAITS(pthread_mutex_timedlock, (pthread_mutex_t *m, const Time *until), m, &end)
WAITS(pthread_cond_timedwait, (pthread_cond_t *c, pthread_mutex_t *m, const Time *until), c, m, &end)
WAITS(pthread_cond_clockwait,
      (pthread_cond_t *c, pthread_mutex_t *m, clockid_t clock, const Time *until), c, m, clock, &end)
WAITS(clock_nanosleep,
      (clockid_t clock, int flags, const Time *until, Time *left), clock, flags, &end, left)

/* The times of files. */

int fstatat(int folder, const char *path, struct stat *file, int flags) {
    int failed = LIBC(fstatat)(folder, path, file, flags);
    if (!failed && file->st_uid)
        file->st_atim.tv_sec += AHEAD, file->st_mtim.tv_sec += AHEAD, file->st_ctim.tv_sec += AHEAD;
    return failed;
}

int statx(int folder, const char *path, int flags, unsigned mask, struct statx *file) {
    int failed = LIBC(statx)(folder, path, flags, mask | STATX_UID, file);
    if (!failed && file->stx_uid) {
        file->stx_atime.tv_sec += AHEAD, file->stx_mtime.tv_sec += AHEAD;
        file->stx_ctime.tv_sec += AHEAD, file->stx_btime.tv_sec += AHEAD;
    }
    return failed;
}

/* Programs that were built for a glibc before 2.33, as conda's and uv's are, call the old names. */
#define STATS(name, old, parameter, folder, path, flags) \
    int name(parameter, struct stat *file) { return fstatat(folder, path, file, flags); } \
    int name##64(parameter, struct stat64 *file) { return name(which, (void *)file); } \
    int old(int version, parameter, void *file) { return name(which, file); } \
    int old##64(int version, parameter, void *file) { return name(which, file); }

STATS(stat, __xstat, const char *which, AT_FDCWD, which, 0)
STATS(lstat, __lxstat, const char *which, AT_FDCWD, which, AT_SYMLINK_NOFOLLOW)
STATS(fstat, __fxstat, int which, which, "", AT_EMPTY_PATH)

int fstatat64(int folder, const char *path, struct stat64 *file, int flags) {
    return fstatat(folder, path, (void *)file, flags);
}

int __fxstatat64(int version, int folder, const char *path, void *file, int flags) {
    return fstatat(folder, path, file, flags);
}

/* Only root can choose the times of a file of root. UTIME_NOW and UTIME_OMIT ignore the seconds. */
#define STORED(times) (!times || !geteuid() ? times : (Time[]){ \
    {times[0].tv_sec - AHEAD, times[0].tv_nsec}, {times[1].tv_sec - AHEAD, times[1].tv_nsec}})

int utimensat(int folder, const char *path, const Time times[2], int flags) {
    return LIBC(utimensat)(folder, path, STORED(times), flags);
}

int futimens(int file, const Time times[2]) { return LIBC(futimens)(file, STORED(times)); }
