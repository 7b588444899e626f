// Notes in the file SYNCS what each sync puts on the disk: `d INODE NAME` for a folder's entries, `f INODE BYTES` for a
// file. Kills the process instead of sync number CUT_AT, counting those of paths with CUT_IN once CUT_AFTER exists.
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static void cut_if_due(const char *path) {
    static int count;
    const char *at = getenv("CUT_AT"), *in = getenv("CUT_IN"), *after = getenv("CUT_AFTER");
    if (!at || (in && !strstr(path, in)) || (after && access(after, F_OK))) return;
    if (__sync_add_and_fetch(&count, 1) == atoi(at)) kill(getpid(), SIGKILL);
}

int fsync(int file) {
    char link[64], path[4096] = {0};
    struct stat status;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0 || fstat(file, &status)) return -1;
    cut_if_due(path);
    int log = open(getenv("SYNCS"), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    DIR *folder = opendir(link);
    if (folder) {
        struct stat entry;
        for (struct dirent *name; (name = readdir(folder));)
            if (!fstatat(file, name->d_name, &entry, AT_SYMLINK_NOFOLLOW))
                dprintf(log, "d %lu %s\n", (unsigned long)entry.st_ino, name->d_name);
        closedir(folder);
    } else {
        dprintf(log, "f %lu %lu\n", (unsigned long)status.st_ino, (unsigned long)status.st_size);
    }
    return close(log);
}

int fdatasync(int file) { return fsync(file); }
