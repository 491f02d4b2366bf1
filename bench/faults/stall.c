/* Makes the flushes of a component hang while its disk is stalled.
 *
 * The folder CHANDLERY_STALLS holds one empty file for each stalled component, named
 * after it. The supervisor ends CHANDLERY_COMPONENT with that name, so the stall also
 * reaches processes that start or restart while it lasts. As on a real disk, a signal
 * handler does not end the wait.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define POLL_INTERVAL_US 20000

static char marker[PATH_MAX];

__attribute__((constructor)) static void start(void) {
  const char *folder = getenv("CHANDLERY_STALLS"), *tag = getenv("CHANDLERY_COMPONENT");
  const char *colon = tag ? strrchr(tag, ':') : NULL;
  if (folder && colon) snprintf(marker, sizeof marker, "%s/%s", folder, colon + 1);
}

static void wait_for_disk(void) {
  int earlier_error = errno;
  while (marker[0] && access(marker, F_OK) == 0) usleep(POLL_INTERVAL_US);
  errno = earlier_error;
}

#define STALLED(name)                             \
  int name(int file) {                            \
    static int (*flush)(int);                     \
    if (!flush) flush = dlsym(RTLD_NEXT, #name);  \
    wait_for_disk();                              \
    return flush(file);                           \
  }

STALLED(fsync)
STALLED(fdatasync)
STALLED(syncfs)
