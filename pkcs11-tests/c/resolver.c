/* Preloaded into a process: resolves names that end in ".test" from files in the folder $TEST_NAMES. A name's file lists its IPv4
 * addresses. Without the file, the lookup fails. Each lookup appends a line to the file "lookups". */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static FILE *open_in_folder(const char *name, const char *mode) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("TEST_NAMES"), name);
    return fopen(path, mode);
}

int getaddrinfo(const char *host, const char *service, const struct addrinfo *wanted, struct addrinfo **found) {
    int (*real)(const char *, const char *, const struct addrinfo *, struct addrinfo **);
    *(void **)&real = dlsym(RTLD_NEXT, "getaddrinfo");
    const char *end = host ? strrchr(host, '.') : 0;
    if (!end || strcmp(end, ".test")) return real(host, service, wanted, found);

    FILE *file = open_in_folder("lookups", "a");
    if (!file) abort();
    fprintf(file, "%s\n", host);
    fclose(file);
    if (!(file = open_in_folder(host, "r"))) return EAI_AGAIN;
    /* glibc's freeaddrinfo frees each entry on its own, so lists can be joined. */
    struct addrinfo **next = found;
    char address[64];
    while (fscanf(file, "%63s", address) == 1 && real(address, service, wanted, next) == 0)
        while (*next) next = &(*next)->ai_next;
    fclose(file);
    return next == found ? EAI_NONAME : 0;
}
