/* A load generator for appends from clients that time out and retry.
 *
 * New appends fall due on a fixed schedule, however slow the server is. Each attempt takes an idle connection, or opens
 * a new one. After TIMEOUT_MS without a response, the client closes the connection and retries at once. After a 429 or
 * a 503, it retries when Retry-After has passed. It drops an append after MAX_ATTEMPTS.
 *
 * With a rate of 0, the load is closed-loop instead: each of CONNECTIONS clients appends as fast as it can.
 *
 * The program prints one line of JSON for each second.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#define TIMEOUT_MS 10000
#define MAX_ATTEMPTS 3
#define MAX_DESCRIPTORS 18000 /* Well above the server's limit of 10,000 connections. */
#define SOURCE_ADDRESSES 16   /* One address has too few ports for the connections that are opened and closed. */
#define TIMEOUT_CHECK_MS 10
#define MAX_EVENTS 256

static const char USAGE[] = "usage: retry_load PORT TARGET BODY_BYTES SECONDS RATE CONNECTIONS [TOKEN]";

struct connection {
    bool is_open;
    int attempt; /* The number of the attempt in flight, from 1, or 0 if the connection is idle. */
    long started_ms;
    size_t sent_bytes, received_bytes;
    char response[2048];
};

static struct connection connections[MAX_DESCRIPTORS];
static int idle_fds[MAX_DESCRIPTORS], idle_count, highest_fd, epoll_fd, port;
static int (*due_attempts)[MAX_ATTEMPTS]; /* The number of attempts to start, by millisecond and attempt. */
static long now_ms, duration_ms;
static double rate;
static char *request;
static size_t request_bytes;
static struct {
    long started, acknowledged, rejected, timed_out, broken, latency_ms;
} counts;

static long monotonic_ms(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000 + time.tv_nsec / 1000000;
}

/* Schedule what follows an attempt: a retry if it has failed, or the next append of a closed-loop client. */
static void finish_attempt(int attempt, bool has_failed, long delay_ms) {
    long due_ms = now_ms + 1 + delay_ms;
    if (due_ms >= duration_ms) return;
    if (has_failed && attempt < MAX_ATTEMPTS)
        due_attempts[due_ms][attempt]++;
    else if (rate == 0)
        due_attempts[due_ms][0]++;
}

static void close_connection(int fd) {
    connections[fd].is_open = false;
    close(fd);
}

static void fail_attempt(int fd, long *count) {
    ++*count;
    finish_attempt(connections[fd].attempt, true, 0);
    close_connection(fd);
}

static void send_request(int fd) {
    struct connection *connection = &connections[fd];
    if (!connection->attempt || connection->sent_bytes == request_bytes) return;
    ssize_t sent = send(fd, request + connection->sent_bytes, request_bytes - connection->sent_bytes, MSG_NOSIGNAL);
    if (sent >= 0)
        connection->sent_bytes += sent;
    else if (errno != EAGAIN)
        fail_attempt(fd, &counts.broken);
}

/* Return the descriptor of a new connection, or -1 if there are too many. */
static int open_connection(void) {
    static unsigned opened;
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    if (fd < 0) err(1, "socket");
    if (fd >= MAX_DESCRIPTORS) {
        close(fd);
        return -1;
    }
    struct sockaddr_in source = {.sin_family = AF_INET};
    source.sin_addr.s_addr = htonl(INADDR_LOOPBACK + opened++ % SOURCE_ADDRESSES);
    struct sockaddr_in server = {.sin_family = AF_INET, .sin_port = htons(port)};
    server.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int));
    if (bind(fd, (struct sockaddr *)&source, sizeof source) < 0) err(1, "bind");
    if (connect(fd, (struct sockaddr *)&server, sizeof server) < 0 && errno != EINPROGRESS) err(1, "connect");
    struct epoll_event event = {.events = EPOLLIN | EPOLLOUT | EPOLLET, .data.fd = fd};
    if (epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &event) < 0) err(1, "epoll_ctl");
    connections[fd].is_open = true;
    if (fd > highest_fd) highest_fd = fd;
    return fd;
}

static void start_attempt(int attempt) {
    int fd = idle_count ? idle_fds[--idle_count] : open_connection();
    counts.started++;
    if (fd < 0) { /* The server's backlog is full too, so the attempt would time out. */
        counts.timed_out++;
        finish_attempt(attempt, true, TIMEOUT_MS);
        return;
    }
    struct connection *connection = &connections[fd];
    connection->attempt = attempt;
    connection->started_ms = now_ms;
    connection->sent_bytes = 0;
    connection->received_bytes = 0;
    send_request(fd);
}

static void close_idle_connection(int fd) {
    for (int index = 0; index < idle_count; index++)
        if (idle_fds[index] == fd) idle_fds[index] = idle_fds[--idle_count];
    close_connection(fd);
}

static long integer_header(const char *response, const char *name) {
    const char *header = strstr(response, name);
    return header ? atol(header + strlen(name)) : 0;
}

static void receive_response(int fd) {
    struct connection *connection = &connections[fd];
    char *response = connection->response;
    size_t free_bytes = sizeof connection->response - 1 - connection->received_bytes;
    ssize_t received = recv(fd, response + connection->received_bytes, free_bytes, 0);
    if (received < 0 && errno == EAGAIN) return;
    if (!connection->attempt) {
        close_idle_connection(fd);
        return;
    }
    if (received <= 0) {
        fail_attempt(fd, &counts.broken);
        return;
    }
    connection->received_bytes += received;
    response[connection->received_bytes] = 0;
    const char *head_end = strstr(response, "\r\n\r\n");
    if (!head_end || (long)strlen(head_end + 4) < integer_header(response, "content-length:")) return;

    int status = atoi(response + strlen("HTTP/1.1 "));
    if (status == 204) {
        counts.acknowledged++;
        counts.latency_ms += now_ms - connection->started_ms;
    } else if (status == 429 || status == 503) {
        counts.rejected++;
    } else {
        errx(1, "unexpected response: %s", response);
    }
    finish_attempt(connection->attempt, status != 204, 1000 * integer_header(response, "retry-after:"));
    connection->attempt = 0;
    if (connection->sent_bytes < request_bytes || strstr(response, "connection: close"))
        close_connection(fd);
    else
        idle_fds[idle_count++] = fd;
}

static void check_timeouts(void) {
    for (int fd = 0; fd <= highest_fd; fd++) {
        const struct connection *connection = &connections[fd];
        if (connection->is_open && connection->attempt && now_ms - connection->started_ms >= TIMEOUT_MS)
            fail_attempt(fd, &counts.timed_out);
    }
}

static void report(void) {
    printf("{\"started\": %ld, \"acknowledged\": %ld, \"rejected\": %ld, \"timed_out\": %ld, \"broken\": %ld, "
           "\"latency_ms\": %ld}\n",
           counts.started, counts.acknowledged, counts.rejected, counts.timed_out, counts.broken, counts.latency_ms);
    memset(&counts, 0, sizeof counts);
}

static void run_millisecond(long ms) {
    due_attempts[ms][0] += (long)((ms + 1) * rate / 1000) - (long)(ms * rate / 1000);
    for (int index = 0; index < MAX_ATTEMPTS; index++)
        for (int count = 0; count < due_attempts[ms][index]; count++) start_attempt(index + 1);
    if (ms % TIMEOUT_CHECK_MS == 0) check_timeouts();
    if (ms % 1000 == 999) report();
}

static void build_request(const char *target, size_t body_bytes, const char *token) {
    char *authorization = "";
    if (token && asprintf(&authorization, "authorization: Bearer %s\r\n", token) < 0) err(1, "asprintf");
    int head_bytes = asprintf(&request,
                              "POST %s HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/octet-stream\r\n"
                              "%scontent-length: %zu\r\n\r\n",
                              target, authorization, body_bytes);
    request_bytes = head_bytes + body_bytes;
    if (head_bytes < 0 || !(request = realloc(request, request_bytes))) err(1, "cannot allocate the request");
    for (size_t index = head_bytes; index < request_bytes; index++) request[index] = rand();
}

int main(int argc, char **argv) {
    if (argc != 7 && argc != 8) errx(2, "%s", USAGE);
    port = atoi(argv[1]);
    build_request(argv[2], atol(argv[3]), argv[7]);
    duration_ms = 1000 * atol(argv[4]);
    rate = atof(argv[5]);
    due_attempts = calloc(duration_ms, sizeof *due_attempts);
    if (!due_attempts) err(1, "cannot allocate the schedule");
    due_attempts[0][0] = atoi(argv[6]);
    epoll_fd = epoll_create1(0);

    long start_ms = monotonic_ms();
    long next_ms = 0;
    while (next_ms < duration_ms) {
        struct epoll_event events[MAX_EVENTS];
        int event_count = epoll_wait(epoll_fd, events, MAX_EVENTS, 1);
        now_ms = monotonic_ms() - start_ms;
        for (int index = 0; index < event_count; index++) {
            int fd = events[index].data.fd;
            if (events[index].events & ~EPOLLOUT) receive_response(fd);
            if (connections[fd].is_open) send_request(fd);
        }
        while (next_ms <= now_ms && next_ms < duration_ms) run_millisecond(next_ms++);
    }
    return 0;
}
