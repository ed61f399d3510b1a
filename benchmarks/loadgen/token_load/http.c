/* The Durable Streams protocol over HTTP/1.1, with SSE or long-poll readers. */
#include "load.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char *content_type(void) { return options.json ? "application/json" : "text/plain"; }

static void create(struct chat *chat) {
    send_text(&chat->writer, "PUT /v1/stream/%s HTTP/1.1\r\nHost: a\r\nContent-Type: %s\r\nContent-Length: 0\r\n\r\n",
              chat->stream, content_type());
}

/* A long-poll reader starts with a catch-up read, whose response shows that the connection is established. */
static void subscribe(struct chat *chat) {
    send_text(&chat->reader, "GET /v1/stream/%s?offset=-1%s HTTP/1.1\r\nHost: a\r\n\r\n", chat->stream,
              options.long_poll ? "" : "&live=sse");
}

static void long_poll(struct chat *chat) {
    send_text(&chat->reader, "GET /v1/stream/%s?offset=%s&live=long-poll%s%s HTTP/1.1\r\nHost: a\r\n\r\n", chat->stream,
              chat->offset, *chat->cursor ? "&cursor=" : "", chat->cursor);
}

static void append(struct chat *chat, const char *body) {
    char producer[128] = "";
    if (options.producer_headers)
        sprintf(producer, "Producer-Id: writer-%d\r\nProducer-Epoch: 0\r\nProducer-Seq: %ld\r\n", chat->index,
                chat->appends);
    send_text(&chat->writer,
              "POST /v1/stream/%s HTTP/1.1\r\nHost: a\r\nContent-Type: %s\r\n%sContent-Length: %zu\r\n\r\n%s",
              chat->stream, content_type(), producer, strlen(body), body);
}

static void finish_response(struct connection *connection) {
    connection->http.state = HEAD;
    if (connection->is_reader) {
        if (!options.long_poll)
            fail("%s: the SSE response ended after %ld tokens; either the stream was closed, for example because its "
                 "writer lease expired, or the run is longer than an SSE response. The last input was:\n%.1000s",
                 connection->chat->stream, connection->chat->received, connection->input);
        long_poll(connection->chat);
    } else if (!connection->is_set_up) {
        on_set_up(connection);
    } else if (connection->http.status < 300) {
        on_acknowledged(connection->chat);
    } else {
        on_rejected(connection->chat);
    }
}

/* Return the value in a header line if it has this name, which includes the colon. Otherwise return NULL. */
static const char *header_value(const char *line, const char *name) {
    size_t size = strlen(name);
    if ((*line | 0x20) != *name || strncasecmp(line, name, size)) return NULL;
    return line + size + strspn(line + size, " ");
}

static void copy_value(char *target, size_t capacity, const char *value) {
    snprintf(target, capacity, "%.*s", (int)strcspn(value, "\r"), value);
}

static size_t parse_head(struct connection *connection, char *input) {
    struct chat *chat = connection->chat;
    const char *end = strstr(input, "\r\n\r\n"), *value;
    if (!end) return 0;
    int status = connection->http.status = atoi(input + strlen("HTTP/1.1 "));
    bool is_retriable = !connection->is_reader && connection->is_set_up && (status == 429 || status == 503);
    if (status / 100 != 2 && !is_retriable) fail("%s: unexpected response:\n%.1000s", chat->stream, input);

    connection->http.state = UNTIL_CLOSE;
    for (const char *line = strchr(input, '\n') + 1; line < end; line = strchr(line, '\n') + 1) {
        if ((value = header_value(line, "content-length:"))) {
            connection->http.state = BODY;
            connection->http.body_bytes = atol(value);
        } else if (header_value(line, "transfer-encoding:")) {
            connection->http.state = CHUNKS;
        } else if (connection->is_reader && (value = header_value(line, "stream-next-offset:"))) {
            copy_value(chat->offset, sizeof chat->offset, value);
        } else if (connection->is_reader && (value = header_value(line, "stream-cursor:"))) {
            copy_value(chat->cursor, sizeof chat->cursor, value);
        }
    }
    if (connection->is_reader && !connection->is_set_up) on_set_up(connection);
    if (status == 204 || (connection->http.state == BODY && !connection->http.body_bytes)) finish_response(connection);
    return end + 4 - input;
}

static void on_body(struct connection *connection, const char *data, size_t size) {
    if (connection->is_reader) on_data(connection->chat, data, size);
}

static size_t parse_chunk(struct connection *connection, char *input, size_t size) {
    const char *line_end = memchr(input, '\n', size);
    if (!line_end) return 0;
    size_t data_size = strtoul(input, NULL, 16), chunk_size = line_end + 1 - input + data_size + 2;
    if (size < chunk_size) return 0;
    if (data_size)
        on_body(connection, line_end + 1, data_size);
    else
        finish_response(connection);
    return chunk_size;
}

static size_t parse(struct connection *connection, char *input, size_t size) {
    switch (connection->http.state) {
    case HEAD: return parse_head(connection, input);
    case CHUNKS: return parse_chunk(connection, input, size);
    case BODY:
        if (size < connection->http.body_bytes) return 0;
        on_body(connection, input, connection->http.body_bytes);
        finish_response(connection);
        return connection->http.body_bytes;
    default: on_body(connection, input, size); return size;
    }
}

const struct protocol http_protocol = {"http", create, subscribe, append, parse};
