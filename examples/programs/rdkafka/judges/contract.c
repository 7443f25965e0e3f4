/* Checks promises of rdkafka.h about memory, threads and queues, and the settings whose effect only C can see. It
 * passes with librdkafka and a broker too.
 * usage: contract SERVERS */

#include <assert.h>
#include <dirent.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "rdkafka.h"

#define WAIT_MS 60000
#define RECORDS 1200

static const char *servers;
static int reports, ends_thread, cleanups, warnings;

static rd_kafka_conf_t *conf_with(const char *name, const char *value) {
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    assert(!rd_kafka_conf_set(conf, "bootstrap.servers", servers, NULL, 0));
    assert(!rd_kafka_conf_set(conf, name, value, NULL, 0));
    return conf;
}

/* A value that was given away is still there. Freeing it would overwrite its first bytes. */
static void on_report(rd_kafka_t *client, const rd_kafka_message_t *message, void *opaque) {
    assert(!message->err && message->payload == message->_private && !strcmp(message->payload, "given"));
    reports++;
    if (ends_thread)
        pthread_exit(&ends_thread);
}

static void give(rd_kafka_t *producer) {
    char *value = strdup("given");
    assert(!rd_kafka_producev(producer, RD_KAFKA_V_TOPIC("contract"), RD_KAFKA_V_MSGFLAGS(RD_KAFKA_MSG_F_FREE),
                              RD_KAFKA_V_VALUE(value, 6), RD_KAFKA_V_OPAQUE(value), RD_KAFKA_V_END));
}

static void count_cleanup(void *unused) {
    cleanups++;
}

static void *flush(void *producer) {
    pthread_cleanup_push(count_cleanup, NULL);
    rd_kafka_flush(producer, WAIT_MS);
    pthread_cleanup_pop(0);
    return NULL;
}

static void check_that_only_this_thread_takes_signals(void) {
    DIR *tasks = opendir("/proc/self/task");
    int threads = 0, is_alive = 1;
    for (struct dirent *task; (task = readdir(tasks));) {
        char line[300];
        snprintf(line, sizeof line, "/proc/self/task/%s/status", task->d_name);
        FILE *status = atoi(task->d_name) ? fopen(line, "r") : NULL;
        unsigned long long blocked;
        while (status && fgets(line, sizeof line, status))
            if (sscanf(line, "SigBlk: %llx", &blocked) == 1) {
                /* A thread that is just ending shows no signals. */
                assert((blocked >> (SIGTERM - 1) & 1) == (atoi(task->d_name) != getpid()) || !is_alive);
                threads++;
            } else if (!strncmp(line, "Threads:", 8)) {
                is_alive = atoi(line + 8) > 0;
            }
        if (status)
            fclose(status);
    }
    closedir(tasks);
    assert(threads > 2);
}

static void check_a_consumer_that_does_not_poll(void) {
    rd_kafka_conf_t *conf = conf_with("group.id", "contract");
    assert(!rd_kafka_conf_set(conf, "auto.offset.reset", "earliest", NULL, 0));
    rd_kafka_t *consumer = rd_kafka_new(RD_KAFKA_CONSUMER, conf, NULL, 0);
    rd_kafka_queue_t *queue = rd_kafka_queue_get_consumer(consumer);
    rd_kafka_topic_partition_list_t *list = rd_kafka_topic_partition_list_new(1);
    rd_kafka_topic_partition_list_add(list, "contract", RD_KAFKA_PARTITION_UA);
    assert(!rd_kafka_subscribe(consumer, list));
    rd_kafka_topic_partition_list_destroy(list);
    /* No event announces this. The alarm is the deadline. */
    while (rd_kafka_queue_length(queue) < RECORDS)
        sched_yield();
    assert(!rd_kafka_assignment(consumer, &list) && list->cnt == 1);
    rd_kafka_topic_partition_list_destroy(list);
    check_that_only_this_thread_takes_signals();
    rd_kafka_message_t *message = rd_kafka_consumer_poll(consumer, 0);
    assert(message && !message->err && message->offset == 0 && rd_kafka_queue_length(queue) == RECORDS - 1);
    rd_kafka_message_destroy(message);
    rd_kafka_queue_destroy(queue);
    assert(!rd_kafka_consumer_close(consumer));
    rd_kafka_destroy(consumer);

    /* Its revocation has committed the offset. */
    consumer = rd_kafka_new(RD_KAFKA_CONSUMER, conf_with("group.id", "contract"), NULL, 0);
    rd_kafka_topic_partition_list_add(list = rd_kafka_topic_partition_list_new(1), "contract", 0);
    assert(!rd_kafka_committed(consumer, list, WAIT_MS) && list->elems[0].offset == 1);
    rd_kafka_topic_partition_list_destroy(list);
    rd_kafka_destroy(consumer);
}

static void on_log(const rd_kafka_t *client, int level, const char *facility, const char *text) {
    warnings += !strcmp(facility, "CONFWARN");
}

/* Both libraries warn about a user's name that is not used. */
static void check_the_log(const char *name, const char *value, int warns_at_once, int warns) {
    rd_kafka_conf_t *conf = conf_with(name, value);
    assert(!rd_kafka_conf_set(conf, "sasl.username", "unused", NULL, 0));
    rd_kafka_conf_set_log_cb(conf, on_log);
    warnings = 0;
    rd_kafka_t *client = rd_kafka_new(RD_KAFKA_PRODUCER, conf, NULL, 0);
    assert(warnings == warns_at_once);
    rd_kafka_set_log_queue(client, NULL);
    rd_kafka_poll(client, 0);
    assert(warnings == warns);
    rd_kafka_destroy(client);
}

/* Leaves ten batches of 600 bytes in the topic `ahead`. */
static void check_reports_as_events(void) {
    static char value[600];
    rd_kafka_t *producer = rd_kafka_new(RD_KAFKA_PRODUCER, conf_with("enabled_events", "1"), NULL, 0);
    rd_kafka_queue_t *queue = rd_kafka_queue_get_main(producer);
    for (int at = 0; at < 10; at++) {
        assert(!rd_kafka_producev(producer, RD_KAFKA_V_TOPIC("ahead"), RD_KAFKA_V_VALUE(value, 600), RD_KAFKA_V_END));
        rd_kafka_event_t *event = rd_kafka_queue_poll(queue, WAIT_MS);
        assert(rd_kafka_event_type(event) == RD_KAFKA_EVENT_DR && rd_kafka_event_message_next(event)->offset == at);
        rd_kafka_event_destroy(event);
    }
    rd_kafka_queue_destroy(queue);
    rd_kafka_destroy(producer);
}

static void check_reading_ahead(const char *limit, const char *value, const char *fetch_bytes, size_t length) {
    rd_kafka_conf_t *conf = conf_with(limit, value);
    assert(!rd_kafka_conf_set(conf, "group.id", "ahead", NULL, 0));
    assert(!rd_kafka_conf_set(conf, "max.partition.fetch.bytes", fetch_bytes, NULL, 0));
    rd_kafka_t *consumer = rd_kafka_new(RD_KAFKA_CONSUMER, conf, NULL, 0);
    rd_kafka_queue_t *queue = rd_kafka_queue_get_consumer(consumer);
    rd_kafka_topic_partition_list_t *list = rd_kafka_topic_partition_list_new(1);
    rd_kafka_topic_partition_list_add(list, "ahead", 0)->offset = 0;
    assert(!rd_kafka_assign(consumer, list));
    rd_kafka_topic_partition_list_destroy(list);
    while (rd_kafka_queue_length(queue) < length)
        sched_yield();
    /* Another fetch would be answered before these requests. */
    for (int64_t at = 0, low, high; at < 3; at++)
        assert(!rd_kafka_query_watermark_offsets(consumer, "ahead", 0, &low, &high, WAIT_MS));
    /* Until the first poll, librdkafka also counts an entry of its own. */
    assert(rd_kafka_queue_length(queue) <= length + 1);
    rd_kafka_queue_destroy(queue);
    rd_kafka_destroy(consumer);
}

int main(int count, char **arguments) {
    assert(count == 2);
    servers = arguments[1];
    alarm(200);
    rd_kafka_conf_t *conf = conf_with("enable.idempotence", "true");
    rd_kafka_conf_set_dr_msg_cb(conf, on_report);
    rd_kafka_t *producer = rd_kafka_new(RD_KAFKA_PRODUCER, conf, NULL, 0);
    for (int at = 0; at < RECORDS; at++)
        give(producer);
    assert(!rd_kafka_flush(producer, WAIT_MS) && reports == RECORDS);

    /* The settings of a topic must fit those of its client. */
    rd_kafka_topic_conf_t *own = rd_kafka_topic_conf_new();
    assert(!rd_kafka_topic_conf_set(own, "acks", "1", NULL, 0) && !rd_kafka_topic_new(producer, "other", own));

    check_a_consumer_that_does_not_poll();
    check_the_log("log_level", "3", 0, 0);
    check_the_log("log_level", "4", 1, 1);
    check_the_log("log.queue", "true", 0, 1);
    check_reports_as_events();
    check_reading_ahead("queued.min.messages", "3", "1", 3);
    check_reading_ahead("queued.min.messages", "3", "100000", 10);
    check_reading_ahead("queued.max.messages.kbytes", "1", "1", 2);

    /* A callback can end its thread. The producer cannot be destroyed after that. */
    pthread_t thread;
    void *result;
    ends_thread = 1;
    give(producer);
    assert(!pthread_create(&thread, NULL, flush, producer) && !pthread_join(thread, &result));
    assert(result == &ends_thread && cleanups == 1);
    printf("the contract holds with librdkafka %s\n", rd_kafka_version_str());
}
