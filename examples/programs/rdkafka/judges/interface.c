/* Checks, with librdkafka's own header, the layouts and the rules of ownership that only C programs meet.
 * usage: interface DIRECTORY */

#include <assert.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "rdkafka.h"

#define WAIT_MS 60000

static char servers[4096], text[512];
static char lent[] = "lent";
static int reports, errors, warnings;

static void on_report(rd_kafka_t *client, const rd_kafka_message_t *message, void *opaque) {
    assert(opaque == &reports && rd_kafka_opaque(client) == opaque && !message->err);
    assert(rd_kafka_message_status(message) == RD_KAFKA_MSG_STATUS_PERSISTED);
    assert(message->partition == 1 && message->offset == reports++);
    assert((message->_private == lent) == (message->payload == lent));
}

static void on_error(rd_kafka_t *client, int code, const char *reason, void *opaque) {
    errors += code == RD_KAFKA_RESP_ERR__ALL_BROKERS_DOWN && strstr(reason, "has no network");
}

static void on_log(const rd_kafka_t *client, int level, const char *facility, const char *line) {
    warnings += rd_kafka_name(client) && strstr(line, "no effect: sasl.password, security.protocol");
}

static void on_rebalance(rd_kafka_t *client, rd_kafka_resp_err_t code, rd_kafka_topic_partition_list_t *list,
                         void *opaque) {
    assert(!rd_kafka_assign(client, code == RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS ? list : NULL));
}

static int32_t last_partition(const rd_kafka_topic_t *topic, const void *key, size_t len, int32_t count, void *of_topic,
                              void *of_message) {
    assert(of_topic == text && rd_kafka_topic_partition_available(topic, count - 1));
    return count - 1;
}

static rd_kafka_conf_t *conf_with(const char *name, const char *value) {
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    assert(!rd_kafka_conf_set(conf, "bootstrap.servers", servers, text, sizeof text));
    assert(!rd_kafka_conf_set(conf, name, value, text, sizeof text));
    return conf;
}

static void check_errors(void) {
    const struct rd_kafka_err_desc *all;
    size_t count;
    rd_kafka_get_err_descs(&all, &count);
    assert(strstr(rd_kafka_version_str(), "logstead") && count == RD_KAFKA_RESP_ERR_END_ALL - RD_KAFKA_RESP_ERR__BEGIN);
    for (size_t at = 0; at < count; at++)
        assert(!all[at].name || all[at].code == RD_KAFKA_RESP_ERR__BEGIN + (int)at);
    rd_kafka_error_t *error = rd_kafka_error_new(RD_KAFKA_RESP_ERR__FAIL, "%s %d %.1f", "a", 1, 2.5);
    assert(!strcmp(rd_kafka_error_string(error), "a 1 2.5") && !strcmp(rd_kafka_error_name(error), "_FAIL"));
    rd_kafka_error_destroy(error);
}

static void check_settings(void) {
    rd_kafka_conf_t *conf = conf_with("linger.ms", "7");
    char *small = malloc(4);
    size_t size = 0, count;
    assert(rd_kafka_conf_set(conf, "lingr.ms", "1", small, 4) == RD_KAFKA_CONF_UNKNOWN && strlen(small) == 3);
    assert(!rd_kafka_conf_get(conf, "client.id", NULL, &size) && size == sizeof "rdkafka");
    const char **dump = rd_kafka_conf_dump(conf, &count);
    rd_kafka_conf_dump_free(dump, count);
    assert(rd_kafka_conf_interceptor_add_on_new(conf, "x", NULL, NULL) == RD_KAFKA_RESP_ERR__NOT_IMPLEMENTED);
    assert(!rd_kafka_share_consumer_new(conf, text, sizeof text) && strstr(text, "rd_kafka_share_consumer_new"));
    /* A configuration that is refused still belongs to the program. */
    assert(!rd_kafka_conf_set(conf, "message.timeout.ms", "1", NULL, 0));
    assert(!rd_kafka_new(RD_KAFKA_PRODUCER, conf, text, sizeof text) && strstr(text, "linger.ms"));
    rd_kafka_conf_destroy(conf);
    free(small);

    conf = conf_with("bootstrap.servers", "no-store");
    assert(!rd_kafka_conf_set(conf, "security.protocol", "SASL_SSL", NULL, 0));
    assert(!rd_kafka_conf_set(conf, "sasl.password", "unused", NULL, 0));
    rd_kafka_conf_set_error_cb(conf, on_error);
    rd_kafka_conf_set_log_cb(conf, on_log);
    rd_kafka_t *client = rd_kafka_new(RD_KAFKA_PRODUCER, conf, text, sizeof text);
    assert(rd_kafka_poll(client, 0) == 1 && errors == 1 && warnings == 1);
    rd_kafka_destroy(client);
}

static void create_topic(rd_kafka_t *client) {
    rd_kafka_queue_t *queue = rd_kafka_queue_new(client);
    rd_kafka_NewTopic_t *topic = rd_kafka_NewTopic_new("t", 2, 1, text, sizeof text);
    rd_kafka_CreateTopics(client, &topic, 1, NULL, queue);
    rd_kafka_NewTopic_destroy_array(&topic, 1);
    rd_kafka_DescribeUserScramCredentials(client, NULL, 0, NULL, queue);
    size_t count;
    rd_kafka_event_t *event = rd_kafka_queue_poll(queue, WAIT_MS);
    assert(!rd_kafka_topic_result_error(*rd_kafka_CreateTopics_result_topics(rd_kafka_event_CreateTopics_result(event), &count)));
    rd_kafka_event_destroy(event);
    event = rd_kafka_queue_poll(queue, WAIT_MS);
    assert(rd_kafka_event_type(event) == RD_KAFKA_EVENT_DESCRIBEUSERSCRAMCREDENTIALS_RESULT);
    assert(rd_kafka_event_error(event) == RD_KAFKA_RESP_ERR__NOT_IMPLEMENTED);
    assert(strstr(rd_kafka_event_error_string(event), "rd_kafka_DescribeUserScramCredentials"));
    rd_kafka_event_destroy(event);
    rd_kafka_queue_destroy(queue);
}

#define H RD_KAFKA_V_HEADER("h", "text", -1)

static void check_sending(void) {
    rd_kafka_conf_t *conf = conf_with("message.max.bytes", "1000");
    rd_kafka_conf_set_dr_msg_cb(conf, on_report);
    rd_kafka_conf_set_opaque(conf, &reports);
    rd_kafka_t *client = rd_kafka_new(RD_KAFKA_PRODUCER, conf, text, sizeof text);
    create_topic(client);
    rd_kafka_topic_conf_t *own = rd_kafka_topic_conf_new();
    rd_kafka_topic_conf_set_partitioner_cb(own, last_partition);
    rd_kafka_topic_conf_set_opaque(own, text);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, "t", own);

    /* More fields than registers, and more than fit on the stack of variadic.c. */
    assert(!rd_kafka_producev(client, RD_KAFKA_V_RKT(topic), H, H, H, H, H, H, H, H, H, H, H, H, H, H, H, H, H, H,
                              RD_KAFKA_V_KEY("k", 1), RD_KAFKA_V_TIMESTAMP(1LL << 40), RD_KAFKA_V_END));
    assert(!rd_kafka_produce(topic, RD_KAFKA_PARTITION_UA, 0, lent, 4, "k", 1, lent));
    assert(!rd_kafka_produce(topic, 1, RD_KAFKA_MSG_F_FREE, strdup("given"), 5, NULL, 0, NULL));
    rd_kafka_message_t batch[2] = {{.payload = "a", .len = 1}, {.payload = calloc(2000, 1), .len = 2000}};
    assert(rd_kafka_produce_batch(topic, 1, RD_KAFKA_MSG_F_COPY, batch, 2) == 1);
    assert(batch[1].err == RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE);

    /* What is refused still belongs to the program. */
    rd_kafka_headers_t *headers = rd_kafka_headers_new(1);
    assert(rd_kafka_produce(topic, 1, RD_KAFKA_MSG_F_FREE, batch[1].payload, 2000, NULL, 0, NULL) == -1);
    assert(errno == EMSGSIZE && rd_kafka_last_error() == RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE);
    assert(rd_kafka_producev(client, RD_KAFKA_V_HEADERS(headers), RD_KAFKA_V_END) == RD_KAFKA_RESP_ERR__INVALID_ARG);
    assert(rd_kafka_producev(client, RD_KAFKA_V_TOPIC("t"), 99) == RD_KAFKA_RESP_ERR__INVALID_ARG);
    rd_kafka_headers_destroy(headers);
    free(batch[1].payload);
    assert(!rd_kafka_flush(client, WAIT_MS) && reports == 4 && !rd_kafka_outq_len(client));
    rd_kafka_topic_destroy(topic);
    rd_kafka_destroy(client);
}

static void check_reading(void) {
    rd_kafka_conf_t *conf = conf_with("group.id", "g");
    assert(!rd_kafka_conf_set(conf, "auto.offset.reset", "earliest", NULL, 0));
    /* In a slow run, an automatic commit would replace the one below. */
    assert(!rd_kafka_conf_set(conf, "enable.auto.commit", "false", NULL, 0));
    rd_kafka_conf_set_rebalance_cb(conf, on_rebalance);
    rd_kafka_t *client = rd_kafka_new(RD_KAFKA_CONSUMER, conf, text, sizeof text);
    rd_kafka_queue_t *queue = rd_kafka_queue_get_consumer(client);
    int pipe_ends[2];
    assert(!pipe(pipe_ends));
    rd_kafka_queue_io_event_enable(queue, pipe_ends[1], "!", 1);
    rd_kafka_topic_partition_list_t *list = rd_kafka_topic_partition_list_new(0);
    rd_kafka_topic_partition_list_add(list, "t", 1);
    assert(!rd_kafka_subscribe(client, list) && read(pipe_ends[0], text, 1) == 1 && text[0] == '!');
    rd_kafka_queue_io_event_enable(queue, -1, NULL, 0);

    /* A poll without waiting serves the assignment, and returns no record yet. */
    assert(!rd_kafka_consumer_poll(client, 0));
    rd_kafka_message_t *messages[4];
    assert(rd_kafka_consume_batch_queue(queue, WAIT_MS, messages, 4) == 4);
    assert(rd_kafka_message_timestamp(messages[0], NULL) == 1LL << 40 && !messages[0]->payload);
    rd_kafka_headers_t *headers;
    const void *value;
    size_t size;
    assert(!rd_kafka_message_detach_headers(messages[0], &headers) && rd_kafka_header_cnt(headers) == 18);
    assert(!rd_kafka_header_get_last(headers, "h", &value, &size) && size == 4 && !strcmp(value, "text"));
    assert(!rd_kafka_header_remove(headers, "h") && rd_kafka_header_get(headers, 0, "h", &value, &size));
    rd_kafka_headers_destroy(headers);

    list->elems[0].offset = 2;
    list->elems[0].metadata = memcpy(malloc(4), "note", list->elems[0].metadata_size = 4);
    assert(!rd_kafka_commit(client, list, 0));
    rd_kafka_topic_partition_list_add_range(list, "a", 0, 99);
    rd_kafka_topic_partition_list_sort(list, NULL, NULL);
    assert(rd_kafka_topic_partition_list_del(list, "a", 5) && !rd_kafka_committed(client, list, WAIT_MS));
    assert(list->cnt == 100 && list->elems[99].offset == 2 && !strcmp(list->elems[99].metadata, "note"));
    rd_kafka_topic_partition_list_destroy(list);
    const struct rd_kafka_group_list *groups;
    assert(!rd_kafka_list_groups(client, "g", &groups, WAIT_MS) && groups->groups[0].member_cnt == 1);
    assert(!memcmp(groups->groups[0].members[0].member_assignment, "\0\0\0\0\0\1\0\1t\0\0\0\2", 13));
    rd_kafka_group_list_destroy(groups);

    /* Messages and handles of queues can outlive their client, and their bytes can be changed. */
    rd_kafka_destroy(client);
    assert(!strcmp(rd_kafka_topic_name(messages[2]->rkt), "t") && !memcmp(messages[2]->payload, "given", 5));
    memset(messages[2]->payload, 0, messages[2]->len);
    for (int at = 0; at < 4; at++)
        rd_kafka_message_destroy(messages[at]);
    rd_kafka_queue_destroy(queue);
}

int main(int count, char **arguments) {
    assert(count == 2);
    snprintf(servers, sizeof servers, "logstead:%s", arguments[1]);
    check_errors();
    check_settings();
    check_sending();
    check_reading();
    puts("the interface for C holds");
}
