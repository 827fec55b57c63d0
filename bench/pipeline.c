/* Producers and live consumers at once, on 127.0.0.1: pipeline PORT MODE GROUPS CONNECTIONS SECONDS RATE TOPICS PREFIX
   Producers send the Python client's request to the topics PREFIX0, PREFIX1, ... RATE 0 is a closed loop, which pauses while the
   consumers are more than 100 records each behind. RATE -1 sends a record once the last is delivered and committed, so nothing
   is batched. Every topic has GROUPS consumers, which send what the shipped clients send:
     js      consume(): a page, then a commit of its cursor        py      group.read() and record.commit() for each record
     pypage  group.read() and one commit for each page             tail    topic.read(follow=True), without commits
     work    work() with a concurrency of 8                        sse     an event stream
     nats    a JetStream pull consumer that acknowledges each message, and does not wait for a confirmation (GROUPS 1)
     get, put   KV requests in place of records (GROUPS 0)
   It prints a line when it is ready, waits for one, and prints JSON when every record has been delivered and committed. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>
#define IS(m) (!strcmp(mode, m))
#define PY " HTTP/1.1\r\nhost: 127.0.0.1\r\naccept-encoding: identity\r\n"
#define AUTH "authorization: Bearer dev\r\n"
#define JS "Host: 127.0.0.1\r\nConnection: keep-alive\r\n\r\n"
#define SEND(c, ...) put(c, out, sprintf(out, __VA_ARGS__))

enum { BUFFER = 4 << 20, SAMPLES = 1 << 22 };

typedef struct C {
    int fd, consumer, topic, group, have, busy, committing, count, next, slots, free, pulled;
    int64_t due;
    char *in, cursor[256], acks[1024];
    int partitions[2048];
    long offsets[2048];
    struct C *poller, *acker;
} C;

static char *mode, *prefix, out[1 << 20], xs[256];
static int ep, port, topics, nats, starting, committing, *acked_us, *delivered_us;
static long sent, acked, delivered, reads, commits;
static uint64_t seed;
static int64_t start;

static int64_t now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1000000LL + t.tv_nsec / 1000;
}

static uint64_t rnd(void) {
    seed ^= seed << 13;
    seed ^= seed >> 7;
    return seed ^= seed << 17;
}

static void fail(const char *what) {
    fprintf(stderr, "pipeline: %.600s\n", what);
    exit(1);
}

static void put(C *c, const char *b, int n) {
    if (send(c->fd, b, n, MSG_NOSIGNAL) != n) fail("send");
    c->busy = 1;
}

static C *open_connection(void) {
    C *c = calloc(1, sizeof *c);
    c->in = malloc(BUFFER);
    c->fd = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in a = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}};
    if (connect(c->fd, (void *)&a, sizeof a)) fail("connect");
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &(int){1}, 4);
    epoll_ctl(ep, EPOLL_CTL_ADD, c->fd, &(struct epoll_event){EPOLLIN, {c}});
    if (nats) SEND(c, "CONNECT {\"verbose\":false,\"headers\":true}\r\nSUB r%d.%d 1\r\n", getpid(), c->fd);
    return c;
}

static void produce(C *c, int64_t due) {
    int n = sent++ % 20000, size = 40 + n * 7919 % 200, topic = rnd() % topics;
    char value[256], id[40];
    c->due = due;
    sprintf(value, "@@@%012ld%.*s", due - start, size - 15, xs);
    sprintf(id, "%016lx%016lx", rnd(), rnd());
    if (nats)
        SEND(c, "HPUB %s.%d r%d.%d 59 %d\r\nNATS/1.0\r\nNats-Msg-Id: %s\r\n\r\n%s\r\n", prefix, topic, getpid(), c->fd, 59 + size,
             id, value);
    else if (IS("get"))
        SEND(c, "GET /kv/bench/k%d" PY AUTH "\r\n", topic);
    else if (IS("put"))
        SEND(c, "PUT /kv/bench/k%d" PY "content-length: %d\r\n" AUTH "\r\n%s", n % 1000, size, value);
    else
        SEND(c,
             "POST /broker/topics/%s%d/produce?key=user%d%%40example.org" PY "content-length: %d\r\n" AUTH
             "idempotency-key: %s\r\n\r\n%s",
             prefix, topic, n, size, id, value);
}

/* Count the records in a response. Each value begins with @@@ and the time at which it was due. */
static int count_records(char *p, char *end, int b64) {
    static const char *digits = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    int n = 0;
    int64_t t = now() - start;
    for (; (p = b64 ? memmem(p, end - p, "\"QEBA", 5) : memmem(p, end - p, "@@@00", 5)); p += 15, n++) {
        char text[13] = {0};
        if (!b64)
            memcpy(text, p + 3, 12);
        else
            for (int i = 0, v = 0; i < 16; i++) {
                v = (v << 6 | (strchr(digits, p[5 + i]) - digits)) & 0xffff;
                if (i % 4) text[i - 1 - i / 4] = v >> (6 - i % 4 * 2);
            }
        delivered_us[delivered++ % SAMPLES] = t - atol(text);
    }
    return n;
}

static void read_page(C *c) {
    reads++;
    if (nats)
        SEND(c, "PUB $JS.API.CONSUMER.MSG.NEXT.%s.c%d r%d.%d 13\r\n{\"batch\":250}\r\n", prefix, c->topic, getpid(),
             c->fd);
    else if (IS("sse"))
        SEND(c, "GET /broker/topics/%s%d/records?from=latest" PY AUTH "accept: text/event-stream\r\n\r\n", prefix, c->topic);
    else if (IS("js") && !*c->cursor)
        SEND(c, "GET /broker/records?topics=%s%d&from=latest" PY AUTH "\r\n", prefix, c->topic);
    else if (IS("js"))
        SEND(c,
             "GET /broker/records?topics=%s%d&group=g%d&default_from=earliest&encoding=b64&wait_ms=5000&forward=1 "
             "HTTP/1.1\r\n" AUTH "last-event-id: %s\r\ncontent-length: 0\r\n" JS,
             prefix, c->topic, c->group, c->cursor);
    else if (!*c->cursor)
        SEND(c, "GET /broker/topics/%s%d/records?from=latest" PY AUTH "accept: application/octet-stream\r\n\r\n", prefix,
             c->topic);
    else {
        char group[32] = "";
        if (!IS("tail")) sprintf(group, "&group=g%d", c->group);
        SEND(c,
             "GET /broker/topics/%s%d/records?limit=2000&max_bytes=8388608&wait_ms=5000%s" PY AUTH
             "accept: application/octet-stream\r\nlast-event-id: %s\r\n\r\n",
             prefix, c->topic, group, c->cursor);
    }
}

#define RECEIVE                                                                                                                  \
    "POST "                                                                                                                      \
    "/broker/queue/%s%d/g%d/receive?limit=%d&lease_ms=30000&wait_ms=%d&worker=w%d&one_per_partition=1&encoding=b64&forward=1 "   \
    "HTTP/1.1\r\n" AUTH

static void work(C *w) {
    C *a = w->acker;
    if (!w->busy && w->free) {
        reads++;
        w->slots = w->free;
        w->free = 0;
        SEND(w, RECEIVE "content-length: 0\r\n" JS, prefix, w->topic, w->group, w->slots, 1000, w->fd);
    }
    if (!a->busy && w->count) {
        commits++;
        committing++;
        a->committing = 1;
        a->slots = w->count;
        SEND(a, RECEIVE "content-type: application/json\r\ncontent-length: %zu\r\n" JS "{\"ack\":[%s]}", prefix, w->topic,
             w->group, w->count, 0, w->fd, strlen(w->acks) + 9, w->acks + 1);
        w->count = *w->acks = 0;
    }
}

static void consumed(C *c, char *head, char *body, char *end) {
    char text[2048], *p;
    int was_commit = c->committing;
    committing -= was_commit;
    c->committing = 0;
    if (IS("work")) {
        C *w = c->poller;
        int n = count_records(body, end, 1);
        w->free += c->slots - n;
        w->count += n;
        for (p = body; (p = strstr(p, "\"receipt\":")); p += 10)
            sprintf(strchr(w->acks, 0), ",%.*s", (int)strcspn(p + 10, ",}"), p + 10);
        return work(w);
    }
    if (!was_commit) {
        starting -= !*c->cursor;
        c->next = 0;
        c->count = count_records(body, end, IS("js"));
        if (IS("js"))
            sscanf(strstr(body, "\"next_cursor\":\"") + 15, "%255[^\"]", c->cursor);
        else
            sscanf(strstr(head, "next-cursor: ") + 13, "%255s", c->cursor);
        int n = 0;
        if (!IS("js"))
            for (p = body; p < end; p += 4 + *(uint32_t *)p)
                for (unsigned i = 0; i < *(uint32_t *)(p + 24); i++) {
                    c->partitions[n] = *(int *)(p + 4);
                    c->offsets[n++] = *(long *)(p + 8) + i;
                }
    }
    if (c->next == c->count || IS("tail")) return read_page(c);
    commits++;
    committing++;
    c->committing = 1;
    if (IS("js")) {
        c->next = c->count;
        int n = sprintf(text, "{\"group\":\"g%d\",\"cursor\":\"%s\"}", c->group, c->cursor);
        return SEND(c,
                    "POST /broker/commit?forward=1 HTTP/1.1\r\n" AUTH
                    "content-type: application/json\r\ncontent-length: %d\r\n" JS "%s",
                    n, text);
    }
    long next[8] = {0};
    p = text;
    do next[c->partitions[c->next]] = c->offsets[c->next] + 1;
    while (++c->next < c->count && IS("pypage"));
    for (int i = 0; i < 8; i++)
        if (next[i])
            p += sprintf(p, ",{\"topic\":\"%s%d\",\"group\":\"g%d\",\"partition\":%d,\"next_offset\":%ld}", prefix, c->topic,
                         c->group, i, next[i]);
    SEND(c, "POST /broker/commit" PY "content-length: %ld\r\n" AUTH "\r\n[%s]", p - text + 1, text + 1);
}

static C *idle[4096];
static unsigned first_idle, last_idle;

static void produced(C *c) {
    acked_us[acked++ % SAMPLES] = now() - c->due;
    idle[last_idle++ % 4096] = c;
}

static void readable(C *c) {
    int got = recv(c->fd, c->in + c->have, BUFFER - 1 - c->have, 0);
    if (got <= 0) fail("closed");
    char *p = c->in, *end = p + (c->have += got), *body;
    *end = 0;
    if (nats) {
        static char acks[1 << 20];
        char *a = acks, reply[256];
        while ((body = strstr(p, "\r\n"))) {
            if (*p == '-') fail(p);
            if (*p != 'M' && *p != 'H') {
                if (!strncmp(p, "PING", 4)) SEND(c, "PONG\r\n");
                p = body + 2;
                continue;
            }
            char *last = body + 4 + atoi(memrchr(p, ' ', body - p));
            if (last > end) break;
            if (!c->consumer) {
                if (memmem(body, last - body, "error", 5) || !memmem(body, last - body, "seq", 3)) fail(p);
                produced(c);
            } else if (count_records(body, last, 0)) {
                *body = 0;
                sscanf(p, "%*s %*s %*s %255s", reply);
                a += sprintf(a, "PUB %s 4\r\n+ACK\r\n", reply);
                commits++;
                if (++c->pulled % 250 == 0) read_page(c);
            }
            p = last;
        }
        if (a > acks) put(c, acks, a - acks);
    } else if (c->consumer && IS("sse")) {
        if (!c->count++) starting--;
        if ((body = memrchr(p, '\n', end - p))) {
            count_records(p, body, 0);
            p = body;
        }
    } else if ((body = strstr(p, "\r\n\r\n")) && body + 4 + atoi(strcasestr(p, "content-length:") + 15) <= end) {
        if (strncmp(p, "HTTP/1.1 200", 12)) fail(p);
        c->busy = 0;
        if (c->consumer)
            consumed(c, p, body + 4, end);
        else
            produced(c);
        p = end;
    }
    memmove(c->in, p, c->have = end - p);
}

static void poll_for(int64_t us) {
    struct epoll_event events[512];
    int n = epoll_pwait2(ep, events, 512, &(struct timespec){0, (us < 50 ? 50 : us > 50000 ? 50000 : us) * 1000}, 0);
    for (int i = 0; i < n; i++) readable(events[i].data.ptr);
}

static int order(const void *a, const void *b) {
    return *(int *)a - *(int *)b;
}

static double ms(int *us, long n, int percent) {
    if (n > SAMPLES) n = SAMPLES;
    qsort(us, n, 4, order);
    return us[n * percent / 100] / 1e3;
}

int main(int argc, char **argv) {
    if (argc != 9) fail("see the comment at the top of pipeline.c");
    int groups = atoi(argv[3]), connections = atoi(argv[4]);
    double seconds = atof(argv[5]), rate = atof(argv[6]);
    port = atoi(argv[1]);
    mode = argv[2];
    topics = atoi(argv[7]);
    prefix = argv[8];
    nats = IS("nats");
    ep = epoll_create1(0);
    alarm(seconds + 60);
    seed = now() * 2654435761u | 1;
    memset(xs, 'x', 255);
    prctl(PR_SET_TIMERSLACK, 1000);
    acked_us = calloc(SAMPLES, 4);
    delivered_us = calloc(SAMPLES, 4);
    for (int i = 0; i < connections; i++) idle[last_idle++] = open_connection();
    for (int i = 0; i < topics * groups; i++) {
        C *c = open_connection();
        c->consumer = 1;
        c->topic = i % topics;
        c->group = i / topics;
        if (IS("work")) {
            c->acker = open_connection();
            c->acker->consumer = 1;
            c->poller = c->acker->poller = c;
            c->free = 8;
            work(c);
        } else {
            read_page(c);
            if (nats)
                read_page(c);
            else
                starting++;
        }
    }
    while (starting) poll_for(1000);
    for (int64_t end = now() + 80000; now() < end;) poll_for(1000);
    puts("ready");
    fflush(stdout);
    getchar();
    reads = 0;
    start = now();
    for (int64_t t; (t = now()) < start + seconds * 1e6;) {
        int64_t due = t;
        while (first_idle != last_idle && (rate < 0 ? acked == sent && delivered == sent * groups && !committing
                                           : rate   ? (due = start + sent * 1e6 / rate) <= t
                                                    : acked * groups - (IS("py") ? commits : delivered) <= 100 * topics * groups))
            produce(idle[first_idle++ % 4096], due);
        poll_for(rate > 0 && first_idle != last_idle ? due - now() : 50000);
    }
    while (acked < sent || delivered < sent * groups || committing) poll_for(50000);
    if (delivered != sent * groups) fail("a record was delivered twice");
    double took = (now() - start) / 1e6;
    printf(
        "{\"n\":%ld,\"rate\":%.0f,\"reads\":%f,\"commits\":%f,\"ack50\":%f,\"ack99\":%f,\"delivery50\":%f,\"delivery99\":%f}\n",
        sent, sent / took, 1. * reads / sent, 1. * commits / sent, ms(acked_us, acked, 50), ms(acked_us, acked, 99),
        ms(delivered_us, delivered, 50), ms(delivered_us, delivered, 99));
    fflush(stdout);
    getchar();
}
