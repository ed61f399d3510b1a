/* NATS JetStream: one file-backed stream per chat, acknowledged publishes, and a push consumer that sends no
 * acknowledgements (docs.nats.io, "Client Protocol" and "JetStream API"). */
#include "load.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CONNECT "CONNECT {\"verbose\":false,\"pedantic\":false}\r\n"

static void create(struct chat *chat) {
    const char *name = chat->stream;
    char config[512];
    int size = sprintf(config, "{\"name\":\"%s\",\"subjects\":[\"in.%s\"],\"storage\":\"file\"}", name, name);
    send_text(&chat->writer, CONNECT "SUB ack.%s 1\r\nPUB $JS.API.STREAM.CREATE.%s ack.%s %d\r\n%s\r\n", name, name,
              name, size, config);
}

/* The consumer is durable because the server would delete an ephemeral one later, during another measurement. */
static void subscribe(struct chat *chat) {
    const char *name = chat->stream;
    char config[512];
    int size = sprintf(config,
                       "{\"stream_name\":\"%s\",\"config\":{\"durable_name\":\"reader\",\"deliver_subject\":\"out.%s\","
                       "\"ack_policy\":\"none\",\"mem_storage\":true}}",
                       name, name);
    send_text(&chat->reader,
              CONNECT "SUB out.%s 1\r\nPUB $JS.API.CONSUMER.DURABLE.CREATE.%s.reader out.%s %d\r\n%s\r\n", name, name,
              name, size, config);
}

static void append(struct chat *chat, const char *body) {
    send_text(&chat->writer, "PUB in.%s ack.%s %zu\r\n%s\r\n", chat->stream, chat->stream, strlen(body), body);
}

static void on_message(struct connection *connection, const char *payload, size_t size) {
    if (connection->is_reader && connection->is_set_up)
        on_data(connection->chat, payload, size);
    else if (memmem(payload, size, "\"error\"", 7))
        fail("%s: NATS replied %.*s", connection->chat->stream, (int)size, payload);
    else if (connection->is_set_up)
        on_acknowledged(connection->chat);
    else
        on_set_up(connection);
}

static size_t parse(struct connection *connection, char *input, size_t size) {
    const char *end = memchr(input, '\n', size);
    if (!end) return 0;
    size_t line_size = end + 1 - input;
    if (*input == '-') fail("%s: NATS replied %.200s", connection->chat->stream, input);
    if (!strncmp(input, "PING", 4)) send_text(connection, "PONG\r\n");
    if (strncmp(input, "MSG ", 4)) return line_size;
    size_t payload_size = atol(memrchr(input, ' ', line_size)); /* MSG SUBJECT SID [REPLY] SIZE */
    if (size < line_size + payload_size + 2) return 0;
    on_message(connection, end + 1, payload_size);
    return line_size + payload_size + 2;
}

const struct protocol nats_protocol = {"nats", create, subscribe, append, parse};
