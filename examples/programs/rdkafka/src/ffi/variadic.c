/* The functions with a variable number of arguments. Rust exports them under librdkafka's names, with a jump. */

#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/types.h>

/* The layout of `Field` in producer.rs. */
struct field {
    int kind;
    union {
        void *pointer;
        int32_t number;
        int64_t time;
        struct { void *start; size_t len; } bytes;
        struct { const char *name; void *value; ssize_t len; } header;
        char padding[64];
    } value;
};

enum { END, TOPIC, TOPIC_HANDLE, PARTITION, VALUE, KEY, OPAQUE, FLAGS, TIMESTAMP, HEADER, HEADERS };
enum { NO_RESOURCES = -194, FIELDS_ON_STACK = 16 };

void *rd_kafka_produceva(void *client, const struct field *fields, size_t count);
int rd_kafka_error_code(const void *error);
void rd_kafka_error_destroy(void *error);
void *logstead_rdkafka_error_of_text(int code, const char *text);

/* Returns the number of fields, and stores the first `room` of them. An unknown kind is the last one. */
static size_t read_fields(va_list arguments, struct field *fields, size_t room) {
    size_t count = 0;
    for (;;) {
        struct field field = {.kind = va_arg(arguments, int)};
        switch (field.kind) {
        case END:
            return count;
        case TOPIC:
        case TOPIC_HANDLE:
        case OPAQUE:
        case HEADERS:
            field.value.pointer = va_arg(arguments, void *);
            break;
        case PARTITION:
        case FLAGS:
            field.value.number = va_arg(arguments, int);
            break;
        case TIMESTAMP:
            field.value.time = va_arg(arguments, int64_t);
            break;
        case VALUE:
        case KEY:
            field.value.bytes.start = va_arg(arguments, void *);
            field.value.bytes.len = va_arg(arguments, size_t);
            break;
        case HEADER:
            field.value.header.name = va_arg(arguments, const char *);
            field.value.header.value = va_arg(arguments, void *);
            field.value.header.len = va_arg(arguments, ssize_t);
            break;
        }
        if (count < room)
            fields[count] = field;
        count++;
        if (field.kind < END || field.kind > HEADERS)
            return count;
    }
}

int logstead_rdkafka_producev(void *client, ...) {
    struct field on_stack[FIELDS_ON_STACK], *fields = on_stack;
    va_list arguments;
    va_start(arguments, client);
    size_t count = read_fields(arguments, fields, FIELDS_ON_STACK);
    va_end(arguments);
    if (count > FIELDS_ON_STACK) {
        if (!(fields = calloc(count, sizeof *fields)))
            return NO_RESOURCES;
        va_start(arguments, client);
        read_fields(arguments, fields, count);
        va_end(arguments);
    }
    void *error = rd_kafka_produceva(client, fields, count);
    int code = rd_kafka_error_code(error);
    rd_kafka_error_destroy(error);
    if (fields != on_stack)
        free(fields);
    return code;
}

void *logstead_rdkafka_error_new(int code, const char *format, ...) {
    char text[1024] = "";
    va_list arguments;
    va_start(arguments, format);
    if (format)
        vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
    return logstead_rdkafka_error_of_text(code, text);
}
