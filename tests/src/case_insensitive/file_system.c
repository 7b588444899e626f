// Shows a folder as APFS does by default: names keep their letter case, but match in any (of ASCII only).
// usage: file_system BACKING_FOLDER MOUNT_POINT. It prints a line once mounted, and unmounts at SIGTERM.
// A node's id is a descriptor of its backing file, so all spellings of a name are one inode, with one set of locks.
#define _GNU_SOURCE
#define FUSE_USE_VERSION 31
#include <dirent.h>
#include <errno.h>
#include <fuse3/fuse_lowlevel.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

#define MAX_NODES 4096
#define ATTRIBUTE_TIMEOUT_S 1.0

static struct {
    ino_t inode;
    uint64_t lookups;
} nodes[MAX_NODES];
static int root;

typedef struct {
    char text[NAME_MAX + 1];
} Name;

static int descriptor(fuse_ino_t node) { return node == FUSE_ROOT_ID ? root : (int)node; }

static Name path_of(fuse_ino_t node) {
    Name path;
    snprintf(path.text, sizeof path.text, "/proc/self/fd/%d", descriptor(node));
    return path;
}

// The spelling that the folder has of a name, else the name itself.
static Name stored(fuse_ino_t parent, const char *name) {
    Name found;
    snprintf(found.text, sizeof found.text, "%s", name);
    if (faccessat(descriptor(parent), name, F_OK, AT_SYMLINK_NOFOLLOW) == 0) return found;
    DIR *folder = opendir(path_of(parent).text);
    if (!folder) return found;
    for (struct dirent *entry; (entry = readdir(folder));)
        if (strcasecmp(entry->d_name, name) == 0) strcpy(found.text, entry->d_name);
    closedir(folder);
    return found;
}

static void reply_status(fuse_req_t request, int status) { fuse_reply_err(request, status < 0 ? errno : 0); }

// Names are never cached: a change under one spelling would leave the others stale.
static void lookup(fuse_req_t request, fuse_ino_t parent, const char *name) {
    struct fuse_entry_param entry = {.attr_timeout = ATTRIBUTE_TIMEOUT_S};
    if (strlen(name) > NAME_MAX) return (void)fuse_reply_err(request, ENAMETOOLONG);
    int file = openat(descriptor(parent), stored(parent, name).text, O_PATH | O_NOFOLLOW);
    if (file < 0) return reply_status(request, file);
    fstat(file, &entry.attr);
    entry.ino = file;
    for (int node = 0; node < MAX_NODES; node++)
        if (nodes[node].lookups && nodes[node].inode == entry.attr.st_ino) entry.ino = node;
    if (entry.ino != (fuse_ino_t)file) close(file);
    nodes[entry.ino].inode = entry.attr.st_ino;
    nodes[entry.ino].lookups++;
    fuse_reply_entry(request, &entry);
}

static void forget(fuse_req_t request, fuse_ino_t node, uint64_t count) {
    if (node != FUSE_ROOT_ID && (nodes[node].lookups -= count) == 0) close(node);
    fuse_reply_none(request);
}

// Gives a new file to the caller, and answers with it.
static void reply_created(fuse_req_t request, fuse_ino_t parent, const char *name, int status) {
    const struct fuse_ctx *caller = fuse_req_ctx(request);
    if (status == 0) status = fchownat(descriptor(parent), name, caller->uid, caller->gid, AT_SYMLINK_NOFOLLOW);
    status == 0 ? lookup(request, parent, name) : reply_status(request, status);
}

static void make_node(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode, dev_t device) {
    reply_created(request, parent, name, mknodat(descriptor(parent), name, mode, device));
}

static void make_folder(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode) {
    reply_created(request, parent, name, mkdirat(descriptor(parent), name, mode));
}

static void make_symlink(fuse_req_t request, const char *target, fuse_ino_t parent, const char *name) {
    reply_created(request, parent, name, symlinkat(target, descriptor(parent), name));
}

static void make_link(fuse_req_t request, fuse_ino_t node, fuse_ino_t parent, const char *name) {
    int status = linkat(AT_FDCWD, path_of(node).text, descriptor(parent), name, AT_SYMLINK_FOLLOW);
    status == 0 ? lookup(request, parent, name) : reply_status(request, status);
}

static void remove_file(fuse_req_t request, fuse_ino_t parent, const char *name) {
    reply_status(request, unlinkat(descriptor(parent), stored(parent, name).text, 0));
}

static void remove_folder(fuse_req_t request, fuse_ino_t parent, const char *name) {
    reply_status(request, unlinkat(descriptor(parent), stored(parent, name).text, AT_REMOVEDIR));
}

static void move(fuse_req_t request, fuse_ino_t from, const char *old, fuse_ino_t to, const char *new, unsigned flags) {
    reply_status(request, renameat2(descriptor(from), stored(from, old).text, descriptor(to), stored(to, new).text, flags));
}

static void get_attributes(fuse_req_t request, fuse_ino_t node, struct fuse_file_info *file) {
    struct stat attributes;
    fstat(descriptor(node), &attributes);
    fuse_reply_attr(request, &attributes, ATTRIBUTE_TIMEOUT_S);
}

static void set_attributes(fuse_req_t request, fuse_ino_t node, struct stat *new, int which, struct fuse_file_info *file) {
    Name path = path_of(node);
    struct timespec times[2] = {new->st_atim, new->st_mtim};
    if (!(which & FUSE_SET_ATTR_ATIME)) times[0].tv_nsec = UTIME_OMIT;
    if (!(which & FUSE_SET_ATTR_MTIME)) times[1].tv_nsec = UTIME_OMIT;
    uid_t user = which & FUSE_SET_ATTR_UID ? new->st_uid : -1;
    gid_t group = which & FUSE_SET_ATTR_GID ? new->st_gid : -1;
    int has_failed = (which & FUSE_SET_ATTR_MODE && chmod(path.text, new->st_mode)) ||
                     (which & FUSE_SET_ATTR_SIZE && truncate(path.text, new->st_size)) ||
                     fchownat(descriptor(node), "", user, group, AT_EMPTY_PATH) ||
                     utimensat(AT_FDCWD, path.text, times, 0);
    has_failed ? reply_status(request, -1) : get_attributes(request, node, file);
}

static void read_symlink(fuse_req_t request, fuse_ino_t node) {
    char target[PATH_MAX + 1] = "";
    fuse_reply_readlink(request, readlinkat(descriptor(node), "", target, PATH_MAX) < 0 ? "" : target);
}

static void open_file(fuse_req_t request, fuse_ino_t node, struct fuse_file_info *file) {
    int opened = open(path_of(node).text, file->flags & ~O_NOFOLLOW);
    file->fh = opened;
    file->keep_cache = 1;
    opened < 0 ? reply_status(request, opened) : (void)fuse_reply_open(request, file);
}

static void close_file(fuse_req_t request, fuse_ino_t node, struct fuse_file_info *file) {
    reply_status(request, close(file->fh));
}

static void read_file(fuse_req_t request, fuse_ino_t node, size_t size, off_t offset, struct fuse_file_info *file) {
    char *bytes = malloc(size);
    ssize_t count = pread(file->fh, bytes, size, offset);
    count < 0 ? reply_status(request, -1) : (void)fuse_reply_buf(request, bytes, count);
    free(bytes);
}

static void write_file(fuse_req_t request, fuse_ino_t node, const char *bytes, size_t size, off_t offset,
                       struct fuse_file_info *file) {
    ssize_t count = pwrite(file->fh, bytes, size, offset);
    count < 0 ? reply_status(request, -1) : (void)fuse_reply_write(request, count);
}

static void read_folder(fuse_req_t request, fuse_ino_t node, size_t size, off_t offset, struct fuse_file_info *file) {
    char *found = malloc(size), *listed = malloc(size);
    size_t used = 0;
    lseek(file->fh, offset, SEEK_SET);
    ssize_t count = getdents64(file->fh, found, size);
    for (ssize_t at = 0; at < count;) {
        struct dirent64 *entry = (struct dirent64 *)(found + at);
        struct stat attributes = {.st_ino = entry->d_ino, .st_mode = DTTOIF(entry->d_type)};
        size_t needed = fuse_add_direntry(request, listed + used, size - used, entry->d_name, &attributes, entry->d_off);
        if (needed > size - used) break;
        used += needed;
        at += entry->d_reclen;
    }
    count < 0 ? reply_status(request, -1) : (void)fuse_reply_buf(request, listed, used);
    free(found);
    free(listed);
}

static void get_space(fuse_req_t request, fuse_ino_t node) {
    struct statvfs space;
    fstatvfs(root, &space);
    fuse_reply_statfs(request, &space);
}

// The kernel does the rest: it keeps locks, creates files by `mknod` and `open`, and takes syncs as done.
static const struct fuse_lowlevel_ops OPERATIONS = {
    .lookup = lookup, .forget = forget, .getattr = get_attributes, .setattr = set_attributes, .statfs = get_space,
    .mknod = make_node, .mkdir = make_folder, .symlink = make_symlink, .link = make_link, .readlink = read_symlink,
    .unlink = remove_file, .rmdir = remove_folder, .rename = move,
    .open = open_file, .read = read_file, .write = write_file, .release = close_file,
    .opendir = open_file, .readdir = read_folder, .releasedir = close_file,
};

int main(int count, char **words) {
    // Every descriptor is an index of `nodes`.
    struct rlimit descriptors = {MAX_NODES, MAX_NODES};
    if (count != 3 || setrlimit(RLIMIT_NOFILE, &descriptors) || (root = open(words[1], O_PATH)) < 0) {
        perror("file_system");
        return 1;
    }
    umask(0);
    char *options[] = {words[0], "-oallow_other,default_permissions"};
    struct fuse_args arguments = FUSE_ARGS_INIT(2, options);
    struct fuse_session *session = fuse_session_new(&arguments, &OPERATIONS, sizeof OPERATIONS, NULL);
    if (!session || fuse_set_signal_handlers(session) || fuse_session_mount(session, words[2])) return 1;
    puts("mounted");
    fflush(stdout);
    fuse_session_loop(session);
    fuse_session_unmount(session);
    return 0;
}
