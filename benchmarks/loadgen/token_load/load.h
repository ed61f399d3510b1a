/* The interface between the workload (main.c) and the wire protocols (http.c, redis.c). */
#pragma once

#define _GNU_SOURCE
#include <stdbool.h>
#include <stddef.h>

/* The start of a token: "~", the chat (5 digits), the token's index in the chat (7 digits), and a flag that is "!" for
 * the last token of an append. Filler may follow. A backend writes no flag, so its tokens are followed by the next
 * token's space, or by the quote that ends the merged delta and thus the append. */
#define TOKEN_HEADER_BYTES 14
#define MAX_APPEND_BYTES (32 * 1024)
#define MAX_SERVERS 64

struct options {
    int port, read_port, chats, tokens_per_s, server_pids[MAX_SERVERS], server_count, writer_pid;
    double warm_up_s, seconds;
    bool json, producer_headers, long_poll;
    const char *prefix;
};

struct connection {
    struct chat *chat;
    int fd;
    bool is_reader;
    bool is_set_up; /* The writer has created the stream, or the reader has subscribed to it. */
    char *input;    /* Received bytes that are not parsed yet, followed by a NUL. */
    size_t input_size, input_capacity;
    union {
        struct {
            enum { HEAD, BODY, CHUNKS, UNTIL_CLOSE } state;
            int status;
            size_t body_bytes;
        } http;
        struct {
            int line, entries;
        } redis;
    };
};

struct chat {
    int index;
    char stream[128];
    struct connection writer, reader;
    long due, sent, acknowledged, received; /* Counts of tokens. */
    long appends;                           /* Acknowledged appends, which is also the next Producer-Seq. */
    char offset[96], cursor[32];            /* Where the reader's next request starts. */
    char token_header[TOKEN_HEADER_BYTES];  /* The part of a token's header that has arrived. */
    size_t token_header_size;
};

struct protocol {
    const char *name;
    /* Each of these sends a request. The response leads to on_set_up, or to on_acknowledged or on_rejected. */
    void (*create)(struct chat *chat);
    void (*subscribe)(struct chat *chat);
    void (*append)(struct chat *chat, const char *body);
    /* Handle one unit of input, such as a line. Return the bytes consumed, or 0 if the unit is incomplete. */
    size_t (*parse)(struct connection *connection, char *input, size_t size);
};

extern struct options options;
extern const struct protocol http_protocol, redis_protocol;

_Noreturn void fail(const char *format, ...) __attribute__((format(printf, 1, 2)));
void send_text(struct connection *connection, const char *format, ...) __attribute__((format(printf, 2, 3)));

void on_set_up(struct connection *connection);
void on_acknowledged(struct chat *chat);
void on_rejected(struct chat *chat);
/* Check and time the tokens in a reader's data, which may end within a token, and may contain framing without "~". */
void on_data(struct chat *chat, const char *data, size_t size);
