// Local Network privacy for the process that preloads this: sends to an attached subnet, and multicast, fail with
// EHOSTUNREACH. Loopback, its own addresses and hosts beyond a router pass. So does each subnet's first host: the router
// usually is the name server, which Apple's TN3179 exempts. Broadcasts fail even in an exempt subnet.
//
// LAN_EXEMPTIONS names a file of exempt IPv4 subnets, one a line. It is read at the start, like the interfaces.
// LAN_DENIES_OWN denies its own addresses and the router too, as a filter by address does on Linux.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <errno.h>
#include <ifaddrs.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>

#define MAX_SUBNETS 32
#define REAL(name) ((typeof(&name))dlsym(RTLD_NEXT, #name))

struct subnets {
    int count;
    uint32_t address[MAX_SUBNETS], mask[MAX_SUBNETS];
};
static struct subnets attached, allowed;

static void add(struct subnets *list, uint32_t address, uint32_t mask) {
    if (list->count == MAX_SUBNETS) abort();
    list->address[list->count] = address;
    list->mask[list->count++] = mask;
}

static int contains(const struct subnets *list, uint32_t address) {
    for (int i = 0; i < list->count; i++)
        if (((list->address[i] ^ address) & list->mask[i]) == 0) return 1;
    return 0;
}

static uint32_t ipv4(const struct sockaddr *address) {
    return ntohl(((const struct sockaddr_in *)address)->sin_addr.s_addr);
}

__attribute__((constructor)) static void load(void) {
    struct ifaddrs *all;
    if (getifaddrs(&all) != 0) abort();
    for (struct ifaddrs *one = all; one; one = one->ifa_next) {
        if (!one->ifa_addr || one->ifa_addr->sa_family != AF_INET || ipv4(one->ifa_addr) >> 24 == 127) continue;
        add(&attached, ipv4(one->ifa_addr), ipv4(one->ifa_netmask));
        if (getenv("LAN_DENIES_OWN")) continue;
        add(&allowed, ipv4(one->ifa_addr), ~0u);
        add(&allowed, (ipv4(one->ifa_addr) & ipv4(one->ifa_netmask)) + 1, ~0u);
    }
    freeifaddrs(all);

    const char *path = getenv("LAN_EXEMPTIONS");
    FILE *file = path ? fopen(path, "r") : NULL;
    if (!file) return;
    char text[16];
    unsigned bits;
    while (fscanf(file, " %15[0-9.]/%u", text, &bits) == 2 && bits >= 1 && bits <= 32)
        add(&allowed, ntohl(inet_addr(text)), ~0u << (32 - bits));
    fclose(file);
}

static int is_broadcast(uint32_t address) {
    for (int i = 0; i < attached.count; i++)
        if (~attached.mask[i] > 1 && (attached.address[i] | ~attached.mask[i]) == address) return 1;
    return address == INADDR_BROADCAST;
}

static int is_local_ipv4(uint32_t address) {
    if (is_broadcast(address)) return 1;
    int is_local = IN_MULTICAST(address) || contains(&attached, address);
    return is_local && !contains(&allowed, address);
}

static int refuses(const struct sockaddr *to) {
    int is_local = to && to->sa_family == AF_INET && is_local_ipv4(ipv4(to));
    if (to && to->sa_family == AF_INET6) {
        const struct in6_addr *ip = &((const struct sockaddr_in6 *)to)->sin6_addr;
        is_local = IN6_IS_ADDR_V4MAPPED(ip) ? is_local_ipv4(ntohl(ip->s6_addr32[3]))
                                            : IN6_IS_ADDR_MULTICAST(ip) || IN6_IS_ADDR_LINKLOCAL(ip);
    }
    if (is_local) errno = EHOSTUNREACH;
    return is_local;
}

int connect(int socket, const struct sockaddr *to, socklen_t size) {
    return refuses(to) ? -1 : REAL(connect)(socket, to, size);
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    return refuses(message->msg_name) ? -1 : REAL(sendmsg)(socket, message, flags);
}

ssize_t sendto(int socket, const void *bytes, size_t count, int flags, const struct sockaddr *to, socklen_t size) {
    return refuses(to) ? -1 : REAL(sendto)(socket, bytes, count, flags, to, size);
}
