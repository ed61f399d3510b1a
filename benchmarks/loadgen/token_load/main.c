/* An open-loop load generator for token streams, the workload of an AI chat service.
 *
 * Each chat is one stream with one writer and one live reader, each on its own loopback connection. Tokens fall due on
 * a fixed schedule that interleaves the chats evenly. A writer has one append in flight, and the tokens that fall due
 * meanwhile share its next append. Latency runs from a token's due time to its arrival at the reader.
 *
 * The program prints one line of JSON. It fails unless every token arrives exactly once and in order.
 */
#include "load.h"

#include <arpa/inet.h>
#include <errno.h>
#include <getopt.h>
#include <netinet/tcp.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

#define TOKEN_BYTES 40
#define TICK_MS 1 /* The longest sleep. A timer for each token would take CPU time from the servers. */
#define CONCURRENT_SETUPS 32
#define SETUP_TIMEOUT_S 60
#define DRAIN_TIMEOUT_S 40

static const char USAGE[] =
    "usage: token_load --port PORT [OPTIONS]\n"
    "  --protocol NAME     http (default), or redis, which requires --writer-pid\n"
    "  --read-port PORT    port for the readers (default --port)\n"
    "  --chats N           concurrent chats (default 100)\n"
    "  --rate N            tokens per second in each chat (default 40)\n"
    "  --warm-up SECONDS   load before the measurement (default 1)\n"
    "  --seconds SECONDS   duration of the measurement (default 2); the run must fit into one SSE response\n"
    "  --json              use JSON streams, with one message per token\n"
    "  --producer-headers  send Producer-Id, Producer-Epoch and Producer-Seq\n"
    "  --long-poll         read with long-polls instead of SSE\n"
    "  --prefix TEXT       name the streams TEXT-0, TEXT-1 and so on (default: a new prefix)\n"
    "  --server-pid PID    report the CPU use of this process; repeat it for several, and their sum\n"
    "  --writer-pid PID    only read the streams that this process writes: read their names from standard input,\n"
    "                      print \"ready\", and read the first due time, in seconds on CLOCK_MONOTONIC";

struct options options = {.chats = 100, .tokens_per_s = 40, .warm_up_s = 1, .seconds = 2};

static const struct protocol *protocol = &http_protocol;
static struct chat *chats;
static int epoll_fd, ready_chats;

/* Tokens are numbered across all chats in the order of their due times. */
static struct {
    double start_s, tokens_per_s;
    long first_measured, total;
} schedule;

static struct {
    long due, received, appends_delivered, retries;
    double lag_s; /* The sum of the delays with which this program noticed that a measured token was due. */
    float *latencies_ms;
} totals;

struct cpu_sample {
    double time_s, servers_s[MAX_SERVERS], writer_s, own_s;
};

void fail(const char *format, ...) {
    va_list arguments;
    va_start(arguments, format);
    vfprintf(stderr, format, arguments);
    fputc('\n', stderr);
    exit(1);
}

static void *allocated(void *memory) {
    if (!memory) fail("out of memory");
    return memory;
}

static double read_clock_s(clockid_t clock) {
    struct timespec time;
    if (clock_gettime(clock, &time)) fail("cannot read a clock: %s", strerror(errno));
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double now_s(void) { return read_clock_s(CLOCK_MONOTONIC); }

static double due_time_s(long token) { return schedule.start_s + token / schedule.tokens_per_s; }

/* Connections */

static void open_connection(struct connection *connection, struct chat *chat, int port) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    int fd = socket(AF_INET, SOCK_STREAM, 0), enabled = 1;
    if (fd < 0 || connect(fd, (struct sockaddr *)&address, sizeof address))
        fail("cannot connect to port %d: %s", port, strerror(errno));
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &enabled, sizeof enabled);
    free(connection->input);
    *connection = (struct connection){.chat = chat, .fd = fd, .is_reader = connection == &chat->reader};
    epoll_ctl(epoll_fd, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = EPOLLIN, .data.ptr = connection});
}

/* The socket is blocking, but its buffer always has space for the one request that is in flight. */
void send_text(struct connection *connection, const char *format, ...) {
    static char text[MAX_APPEND_BYTES + 1024];
    va_list arguments;
    va_start(arguments, format);
    int size = vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    if (send(connection->fd, text, size, MSG_NOSIGNAL) != size)
        fail("%s: cannot send: %s", connection->chat->stream, strerror(errno));
}

static void receive(struct connection *connection) {
    size_t size = connection->input_size, parsed = 0, step;
    if (connection->input_capacity - size < 2048) {
        connection->input_capacity = 2 * connection->input_capacity + 4096;
        connection->input = allocated(realloc(connection->input, connection->input_capacity));
    }
    char *input = connection->input;
    ssize_t count = recv(connection->fd, input + size, connection->input_capacity - size - 1, 0);
    if (count <= 0)
        fail("%s: the %s was disconnected", connection->chat->stream, connection->is_reader ? "reader" : "writer");
    size += count;
    input[size] = '\0';
    while (parsed < size && (step = protocol->parse(connection, input + parsed, size - parsed))) parsed += step;
    connection->input_size = size - parsed;
    memmove(input, input + parsed, connection->input_size);
}

static void poll_connections(void) {
    struct epoll_event events[64];
    int count = epoll_wait(epoll_fd, events, sizeof events / sizeof *events, TICK_MS);
    for (int i = 0; i < count; i++) receive(events[i].data.ptr);
}

/* Setup */

static void start_reader(struct chat *chat) {
    open_connection(&chat->reader, chat, options.read_port);
    protocol->subscribe(chat);
}

void on_set_up(struct connection *connection) {
    struct chat *chat = connection->chat;
    connection->is_set_up = true;
    if (chat->reader.is_set_up) {
        ready_chats++;
        return;
    }
    close(connection->fd);
    start_reader(chat);
}

/* Send the idempotent create request on a new writer connection. */
static void create_stream(struct chat *chat) {
    open_connection(&chat->writer, chat, options.port);
    protocol->create(chat);
}

/* Call start for each chat, and wait until on_set_up is done with it. */
static void set_up_each(void (*start)(struct chat *chat)) {
    double deadline_s = now_s() + SETUP_TIMEOUT_S;
    ready_chats = 0;
    for (int started = 0; ready_chats < options.chats; poll_connections()) {
        if (now_s() > deadline_s) fail("only %d chats were set up after %d s", ready_chats, SETUP_TIMEOUT_S);
        for (; started < options.chats && started - ready_chats < CONCURRENT_SETUPS; started++) start(&chats[started]);
    }
}

/* The first pass creates the streams and connects the readers. It can take longer than a server keeps an idle
 * connection (5 s for Node.js), so a second, faster pass opens the connections that the writers keep. */
static void set_up_chats(void) {
    chats = allocated(calloc(options.chats, sizeof *chats));
    for (int i = 0; i < options.chats; i++) {
        chats[i].index = i;
        if (!options.writer_pid)
            snprintf(chats[i].stream, sizeof chats[i].stream, "%s-%d", options.prefix, i);
        else if (scanf("%127s", chats[i].stream) != 1)
            fail("expected the names of %d streams on standard input", options.chats);
    }
    set_up_each(options.writer_pid ? start_reader : create_stream);
    if (!options.writer_pid) set_up_each(create_stream);
}

/* Writers */

static void send_due_tokens(struct chat *chat) {
    static char body[MAX_APPEND_BYTES];
    if (chat->acknowledged < chat->sent || chat->sent == chat->due) return;
    long limit = chat->sent + MAX_APPEND_BYTES / (TOKEN_BYTES + 2), end = chat->due < limit ? chat->due : limit;
    char *next = body;
    for (long index = chat->sent; index < end; index++) {
        char flag = index + 1 == end ? '!' : '.';
        if (options.json)
            next += sprintf(next, "%c{\"text\":\"~%05d%07ld%cthe-next-tokens\"}", next == body ? '[' : ',', chat->index,
                            index, flag);
        else
            next += sprintf(next, "~%05d%07ld%cthe-next-words-of-a-reply.", chat->index, index, flag);
    }
    if (options.json) strcpy(next, "]");
    chat->sent = end;
    protocol->append(chat, body);
}

void on_acknowledged(struct chat *chat) {
    chat->acknowledged = chat->sent;
    chat->appends++;
    if (chat->acknowledged * options.chats == schedule.total) close(chat->writer.fd); /* Before it times out. */
    send_due_tokens(chat);
}

void on_rejected(struct chat *chat) {
    totals.retries++;
    chat->sent = chat->acknowledged;
    send_due_tokens(chat);
}

static void release_due_tokens(double time_s) {
    for (; totals.due < schedule.total && due_time_s(totals.due) <= time_s; totals.due++) {
        struct chat *chat = &chats[totals.due % options.chats];
        if (totals.due >= schedule.first_measured) totals.lag_s += time_s - due_time_s(totals.due);
        chat->due++;
        if (!options.writer_pid) send_due_tokens(chat);
    }
}

/* Readers */

static long parse_digits(const char *digits, int count) {
    long value = 0;
    while (count--) value = 10 * value + *digits++ - '0';
    return value;
}

static void on_token(struct chat *chat, const char *header, double time_s) {
    long token = chat->received * options.chats + chat->index;
    if (parse_digits(header + 1, 5) != chat->index || parse_digits(header + 6, 7) != chat->received ||
        token >= schedule.total)
        fail("%s: expected token %ld, received %.*s", chat->stream, chat->received, TOKEN_HEADER_BYTES, header);
    chat->received++;
    totals.received++;
    if (token >= schedule.first_measured)
        totals.latencies_ms[token - schedule.first_measured] = (time_s - due_time_s(token)) * 1e3;
    bool is_measuring = due_time_s(schedule.first_measured) <= time_s && time_s < due_time_s(schedule.total);
    char flag = header[TOKEN_HEADER_BYTES - 1];
    totals.appends_delivered += is_measuring && (flag == '!' || flag == '"');
}

void on_data(struct chat *chat, const char *data, size_t size) {
    const char *end = data + size;
    double time_s = now_s();
    while (data < end && (chat->token_header_size || (data = memchr(data, '~', end - data)))) {
        while (data < end && chat->token_header_size < TOKEN_HEADER_BYTES)
            chat->token_header[chat->token_header_size++] = *data++;
        if (chat->token_header_size == TOKEN_HEADER_BYTES) {
            chat->token_header_size = 0;
            on_token(chat, chat->token_header, time_s);
        }
    }
}

/* Measurement */

static double process_cpu_s(int pid) {
    clockid_t clock;
    if (clock_getcpuclockid(pid, &clock)) fail("cannot read the CPU time of process %d", pid);
    return read_clock_s(clock);
}

static struct cpu_sample sample_cpu(void) {
    struct cpu_sample sample = {.time_s = now_s(), .own_s = process_cpu_s(getpid())};
    if (options.writer_pid) sample.writer_s = process_cpu_s(options.writer_pid);
    for (int i = 0; i < options.server_count; i++) sample.servers_s[i] = process_cpu_s(options.server_pids[i]);
    return sample;
}

static void run_until(double end_s) {
    for (double time_s; (time_s = now_s()) < end_s; poll_connections()) release_due_tokens(time_s);
}

static void drain(void) {
    double deadline_s = now_s() + DRAIN_TIMEOUT_S;
    release_due_tokens(now_s());
    while (totals.received < schedule.total) {
        if (now_s() > deadline_s)
            fail("%ld tokens were still missing after %d s", schedule.total - totals.received, DRAIN_TIMEOUT_S);
        poll_connections();
    }
    run_until(now_s() + 0.05); /* A duplicate of a chat's last append would arrive now. */
}

static int compare_floats(const void *left, const void *right) {
    float a = *(const float *)left, b = *(const float *)right;
    return (a > b) - (a < b);
}

static void print_results(struct cpu_sample before, struct cpu_sample after) {
    long count = schedule.total - schedule.first_measured;
    double elapsed_s = after.time_s - before.time_s;
    float *latencies_ms = totals.latencies_ms;
    qsort(latencies_ms, count, sizeof(float), compare_floats);
    printf("{\"p50_ms\": %.3f, \"p99_ms\": %.3f, ", latencies_ms[count / 2], latencies_ms[count * 99 / 100]);
    printf("\"appends_per_s\": %.0f, ", totals.appends_delivered / options.seconds);
    if (options.writer_pid)
        printf("\"backend_cores\": %.3f, ", (after.writer_s - before.writer_s) / elapsed_s);
    else
        printf("\"retries\": %ld, \"lag_ms\": %.3f, ", totals.retries, totals.lag_s / count * 1e3);
    double total_cores = 0;
    for (int i = 0; i < options.server_count; i++) {
        double cores = (after.servers_s[i] - before.servers_s[i]) / elapsed_s;
        printf("\"server_%d_cores\": %.3f, ", i + 1, cores);
        total_cores += cores;
    }
    if (options.server_count) printf("\"server_cores\": %.3f, ", total_cores);
    printf("\"client_cores\": %.3f}\n", (after.own_s - before.own_s) / elapsed_s);
}

/* Command line */

static const struct protocol *find_protocol(const char *name) {
    const struct protocol *protocols[] = {&http_protocol, &redis_protocol};
    for (size_t i = 0; i < sizeof protocols / sizeof *protocols; i++)
        if (!strcmp(protocols[i]->name, name)) return protocols[i];
    fail("unknown protocol %s\n%s", name, USAGE);
}

static void parse_options(int argc, char **argv) {
    static const struct option names[] = {
        {"port", required_argument, NULL, 'p'},       {"protocol", required_argument, NULL, 'P'},
        {"read-port", required_argument, NULL, 'R'},  {"chats", required_argument, NULL, 'c'},
        {"rate", required_argument, NULL, 'r'},       {"warm-up", required_argument, NULL, 'w'},
        {"seconds", required_argument, NULL, 's'},    {"json", no_argument, NULL, 'j'},
        {"producer-headers", no_argument, NULL, 'h'}, {"long-poll", no_argument, NULL, 'l'},
        {"prefix", required_argument, NULL, 'x'},     {"server-pid", required_argument, NULL, 'S'},
        {"writer-pid", required_argument, NULL, 'W'}, {0},
    };
    static char new_prefix[32];
    snprintf(new_prefix, sizeof new_prefix, "chat-%lx-%x", (long)time(NULL), getpid());
    options.prefix = new_prefix;
    for (int option; (option = getopt_long(argc, argv, "", names, NULL)) != -1;) {
        switch (option) {
        case 'p': options.port = atoi(optarg); break;
        case 'P': protocol = find_protocol(optarg); break;
        case 'R': options.read_port = atoi(optarg); break;
        case 'c': options.chats = atoi(optarg); break;
        case 'r': options.tokens_per_s = atoi(optarg); break;
        case 'w': options.warm_up_s = atof(optarg); break;
        case 's': options.seconds = atof(optarg); break;
        case 'j': options.json = true; break;
        case 'h': options.producer_headers = true; break;
        case 'l': options.long_poll = true; break;
        case 'x': options.prefix = optarg; break;
        case 'W': options.writer_pid = atoi(optarg); break;
        case 'S':
            if (options.server_count == MAX_SERVERS) fail("too many --server-pid options");
            options.server_pids[options.server_count++] = atoi(optarg);
            break;
        default: fail("%s", USAGE);
        }
    }
    if (!options.port || optind < argc || options.chats < 1 || options.warm_up_s < 0 ||
        options.seconds * options.tokens_per_s < 1 || !(protocol->append || options.writer_pid))
        fail("%s", USAGE);
    if (!options.read_port) options.read_port = options.port;
}

static double await_start_s(void) {
    double start_s;
    puts("ready");
    fflush(stdout);
    if (scanf("%lf", &start_s) != 1) fail("expected the first due time on standard input");
    return start_s;
}

int main(int argc, char **argv) {
    parse_options(argc, argv);
    struct rlimit files;
    getrlimit(RLIMIT_NOFILE, &files);
    files.rlim_cur = files.rlim_max;
    setrlimit(RLIMIT_NOFILE, &files);
    epoll_fd = epoll_create1(0);
    set_up_chats();

    schedule.tokens_per_s = (double)options.chats * options.tokens_per_s;
    schedule.first_measured = options.chats * (long)(options.warm_up_s * options.tokens_per_s);
    long measured = options.chats * (long)(options.seconds * options.tokens_per_s);
    schedule.total = schedule.first_measured + measured;
    totals.latencies_ms = allocated(calloc(measured, sizeof(float)));
    schedule.start_s = options.writer_pid ? await_start_s() : now_s();

    run_until(due_time_s(schedule.first_measured));
    struct cpu_sample before = sample_cpu();
    run_until(due_time_s(schedule.total));
    struct cpu_sample after = sample_cpu();
    drain();
    print_results(before, after);
    return 0;
}
