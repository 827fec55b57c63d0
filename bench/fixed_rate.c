/* Sends one HTTP request to 127.0.0.1 repeatedly, at a fixed rate: fixed_rate PORT CONNECTIONS RATE COUNT REQUEST

   Request i is due at i / RATE seconds. It is sent on the first free connection, without pipelining, and its latency counts
   from when it was due. Any status but 200 is fatal. The output is the rate reached, the p50 and p99 in milliseconds, and the
   share of a CPU that this program used. A generator in Python would need a whole CPU for 50,000 requests a second. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { MAX_CONNECTIONS = 1000, PAUSE_US = 100, TIMEOUT_MS = 30000 };

struct connection {
    int fd;
    double due;
    size_t received;
    char response[2048];
};

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int ascending(const void *left, const void *right) {
    double difference = *(const double *)left - *(const double *)right;
    return (difference > 0) - (difference < 0);
}

static void send_request(struct connection *connection, const char *request) {
    ssize_t size = strlen(request);
    connection->received = 0;
    if (send(connection->fd, request, size, MSG_NOSIGNAL) != size) err(1, "send");
}

/* Read once, and return whether the response is complete. */
static bool receive(struct connection *connection) {
    char *response = connection->response;
    size_t space = sizeof connection->response - 1 - connection->received;
    ssize_t size = recv(connection->fd, response + connection->received, space, 0);
    if (size <= 0) errx(1, "the server closed a connection");
    connection->received += size;
    response[connection->received] = '\0';

    char *end_of_head = strstr(response, "\r\n\r\n");
    if (!end_of_head) return false;
    char *length = strcasestr(response, "content-length:");
    if (!length || strncmp(response, "HTTP/1.1 200", 12)) errx(1, "unexpected response: %s", response);
    return strlen(end_of_head + 4) == strtoul(strchr(length, ':') + 1, NULL, 10);
}

static void open_connection(struct connection *connection, int port, int epoll) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = connection};
    connection->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(connection->fd, (struct sockaddr *)&address, sizeof address)) err(1, "connect");
    setsockopt(connection->fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(epoll, EPOLL_CTL_ADD, connection->fd, &event);
}

int main(int argc, char **argv) {
    static struct connection connections[MAX_CONNECTIONS], *idle[MAX_CONNECTIONS];
    static struct epoll_event events[MAX_CONNECTIONS];
    if (argc != 6 || atoi(argv[2]) > MAX_CONNECTIONS) errx(2, "usage: fixed_rate PORT CONNECTIONS RATE COUNT REQUEST");
    int port = atoi(argv[1]), idle_count = atoi(argv[2]), epoll = epoll_create1(0);
    double rate = atof(argv[3]);
    long count = atol(argv[4]), sent = 0, answered = 0;
    const char *request = argv[5];
    double *latencies = calloc(count, sizeof *latencies);

    /* The first request of each connection is not counted. */
    for (int i = 0; i < idle_count; i++) {
        idle[i] = &connections[i];
        open_connection(idle[i], port, epoll);
        send_request(idle[i], request);
    }
    for (int i = 0; i < idle_count; i++) {
        while (!receive(idle[i])) continue;
    }

    double started = now();
    clock_t cpu_before = clock();
    while (answered < count) {
        double elapsed = now() - started;
        while (idle_count && sent < count && sent / rate <= elapsed) {
            struct connection *connection = idle[--idle_count];
            connection->due = started + sent++ / rate;
            send_request(connection, request);
        }

        /* Waking for each request would take CPU time from the servers. The pause counts as latency. */
        bool can_send = idle_count && sent < count;
        if (can_send) usleep(PAUSE_US);
        int ready = epoll_wait(epoll, events, MAX_CONNECTIONS, can_send ? 0 : TIMEOUT_MS);
        if (!ready && !can_send) errx(1, "the server does not respond");
        for (int i = 0; i < ready; i++) {
            struct connection *connection = events[i].data.ptr;
            if (!receive(connection)) continue;
            latencies[answered++] = 1000 * (now() - connection->due);
            idle[idle_count++] = connection;
        }
    }

    double seconds = now() - started, cpu_s = (double)(clock() - cpu_before) / CLOCKS_PER_SEC;
    qsort(latencies, count, sizeof *latencies, ascending);
    printf("%f %f %f %f\n", count / seconds, latencies[count / 2], latencies[count * 99 / 100], cpu_s / seconds);
}
