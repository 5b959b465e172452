/* Stands in for etcd, and writes the outcome of calls that Landlock does not restrict to the file `results`.
 * The file `port` names a listener of the test on 127.0.0.1. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static FILE *results;

static void report(const char *name, long result) {
    fprintf(results, "%s: %s\n", name, result >= 0 ? "allowed" : errno == EPERM ? "denied" : strerror(errno));
}

int main(int argc, char **argv) {
    if (argc > 1 && !strcmp(argv[1], "--version")) return puts("etcd Version: 3.4.23") < 0;
    unsigned short port;
    FILE *input = fopen("port", "r");
    if (!input || fscanf(input, "%hu", &port) != 1 || !(results = fopen("new", "w"))) return 1;
    struct sockaddr_in listener = {
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    struct rlimit limit;
    int pair[2];

    report("unix", socket(AF_UNIX, SOCK_STREAM, 0));
    report("own limits", prlimit(0, RLIMIT_NOFILE, NULL, &limit));
    int mptcp = socket(AF_INET, SOCK_STREAM, IPPROTO_MPTCP);
    report("mptcp", mptcp < 0 ? mptcp : connect(mptcp, (struct sockaddr *)&listener, sizeof listener));
    report("tcp", socket(AF_INET, SOCK_STREAM, 0));
    report("udp", socket(AF_INET6, SOCK_DGRAM, 0));
    report("netlink", socket(AF_NETLINK, SOCK_RAW, 0));
    report("pair", socketpair(AF_INET, SOCK_STREAM, 0, pair));
    report("io_uring", syscall(SYS_io_uring_setup, 0, NULL));
    report("service's limits", prlimit(getppid(), RLIMIT_NOFILE, NULL, &limit));
#ifdef __x86_64__
    report("x32", syscall(__X32_SYSCALL_BIT | SYS_socket, AF_INET, SOCK_STREAM, 0));
#endif
    return fclose(results) || rename("new", "results") || pause();
}
