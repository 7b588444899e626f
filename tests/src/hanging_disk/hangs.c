// While the file HANG_WHILE exists, every sync hangs. With HANG_MODELS, so does every look into the models.
// Each call that hangs adds a line to the file HUNG.
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static void hang(const char *call) {
    if (access(getenv("HANG_WHILE"), F_OK)) return;
    int log = open(getenv("HUNG"), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    dprintf(log, "%s\n", call);
    close(log);
    while (!access(getenv("HANG_WHILE"), F_OK)) usleep(20000);
}

int fsync(int file) {
    hang("fsync");
    return ((int (*)(int))dlsym(RTLD_NEXT, "fsync"))(file);
}

DIR *opendir(const char *path) {
    if (getenv("HANG_MODELS") && strstr(path, "/models")) hang("opendir");
    return ((DIR *(*)(const char *))dlsym(RTLD_NEXT, "opendir"))(path);
}
