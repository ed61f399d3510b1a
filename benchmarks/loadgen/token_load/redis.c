/* Redis Streams over RESP2: one key per chat, which is read with XREAD BLOCK. backend.py writes the tokens. */
#include "load.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* No value contains a line break, so replies are parsed by line. An XREAD reply has these lines:
 *   *1, *2, $SIZE, KEY, *ENTRIES, and for each entry: *2, $SIZE, ID, *2, $1, t, $SIZE, DATA */
enum { HEAD_LINES = 5, ENTRY_LINES = 8, ID_LINE = 2, DATA_LINE = 7 };

static void read_next(struct chat *chat) {
    send_text(&chat->reader,
              "*6\r\n$5\r\nXREAD\r\n$5\r\nBLOCK\r\n$1\r\n0\r\n$7\r\nSTREAMS\r\n$%zu\r\n%s\r\n$%zu\r\n%s\r\n",
              strlen(chat->stream), chat->stream, strlen(chat->offset), chat->offset);
}

static void subscribe(struct chat *chat) {
    strcpy(chat->offset, "0");
    read_next(chat);
    on_set_up(&chat->reader);
}

static void on_reader_line(struct connection *reader, const char *line, int size) {
    struct chat *chat = reader->chat;
    int number = reader->redis.line++ - HEAD_LINES;
    if (number == -1) reader->redis.entries = atoi(line + 1);
    if (number < 0) return;
    if (number % ENTRY_LINES == ID_LINE) snprintf(chat->offset, sizeof chat->offset, "%.*s", size, line);
    if (number % ENTRY_LINES == DATA_LINE) on_data(chat, line, size);
    if (number + 1 == reader->redis.entries * ENTRY_LINES) {
        reader->redis.line = 0;
        read_next(chat);
    }
}

static size_t parse(struct connection *connection, char *input, size_t size) {
    const char *end = memchr(input, '\n', size);
    if (!end) return 0;
    if (*input == '-') fail("%s: Redis replied %.200s", connection->chat->stream, input);
    on_reader_line(connection, input, end - 1 - input);
    return end + 1 - input;
}

const struct protocol redis_protocol = {.name = "redis", .subscribe = subscribe, .parse = parse};
