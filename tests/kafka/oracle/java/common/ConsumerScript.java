package oracle;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.LongNode;
import com.fasterxml.jackson.databind.node.NullNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.node.TextNode;

import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewPartitions;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.admin.RecordsToDelete;
import org.apache.kafka.clients.admin.TransactionState;
import org.apache.kafka.clients.consumer.CommitFailedException;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.CooperativeStickyAssignor;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.NoOffsetForPartitionException;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.OffsetAndTimestamp;
import org.apache.kafka.clients.consumer.OffsetOutOfRangeException;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.errors.OffsetMetadataTooLarge;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.errors.UnknownMemberIdException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;

/**
 * One script of calls, carried out by Kafka's clients. README.md lists the calls.
 *
 * <p>A call returns when the broker shows its effects and no fetch is under way, so the answers do not depend on timing.
 * Unless the script says "plain", {@link #startLikeLogstead}, {@link #keepStart}, {@link #seekToStarts} and {@link #firstRecord} add the
 * behaviour in which logstead differs on purpose.
 */
final class ConsumerScript {
    private static final long LIMIT_MS = 120_000;
    /** Only the record that "compact" sends is so much younger than its segment that a new one begins. */
    private static final String SEGMENT_MS = "10000000000000";

    private final Broker broker;
    private final Admin admin;
    /** The beginning of all names of this script. */
    private final String prefix;
    private final JsonNode script;
    private final boolean plain;
    private final Map<String, Integer> topics = new HashMap<>();
    private final Map<Integer, Reader> readers = new HashMap<>();
    /** By the number of the transaction. The producer for other records has -1. */
    private final Map<Integer, KafkaProducer<String, String>> producers = new HashMap<>();
    private final Set<Integer> begun = new HashSet<>();
    /** Where consumers have begun without a committed offset. */
    private final Map<TopicPartition, Long> groupStarts = new HashMap<>();

    /** {@code unstarted} has the partitions that were assigned by a call and have no start yet, {@code sought} those of them with a seek. */
    private record Reader(KafkaConsumer<String, String> consumer, String isolation, String reset, Set<TopicPartition> unstarted,
                          Set<TopicPartition> sought) { }

    ConsumerScript(Broker broker, Admin admin, String prefix, JsonNode script) {
        this.broker = broker;
        this.admin = admin;
        this.prefix = prefix;
        this.script = script;
        this.plain = script.path("plain").asBoolean();
    }

    ArrayNode run() throws Exception {
        ArrayNode answers = Json.array();
        try {
            for (JsonNode call : script.get("calls")) answers.add(attempt(() -> answer(call)));
        } catch (Exception e) {
            // The other scripts continue, and the comparison shows this one.
            e.printStackTrace();
            answers.add("failed: " + e);
        }
        for (int txn : begun) producers.get(txn).abortTransaction();
        producers.values().forEach(KafkaProducer::close);
        readers.values().forEach(reader -> reader.consumer().close());
        admin.deleteTopics(topics.keySet()).all().get();
        return answers;
    }

    /** The answer, or the name that logstead has for the kind of the error. */
    private static JsonNode attempt(Callable<JsonNode> call) throws Exception {
        try {
            return call.call();
        } catch (Exception e) {
            for (Throwable cause = e; cause != null; cause = cause.getCause()) {
                String kind = kind(cause);
                if (kind != null) return TextNode.valueOf(kind);
            }
            throw e;
        }
    }

    private static String kind(Throwable e) {
        String message = String.valueOf(e.getMessage());
        if (e instanceof NoOffsetForPartitionException) return "NoPosition";
        if (e instanceof org.apache.kafka.common.errors.OffsetOutOfRangeException) return "OffsetOutOfRange";
        if (e instanceof IllegalArgumentException && message.contains("negative")) return "OffsetOutOfRange";
        if (e instanceof IllegalStateException && message.contains("No current assignment")) return "NotAssigned";
        if (e instanceof CommitFailedException || e instanceof UnknownMemberIdException) return "GroupNotEmpty";
        if (e instanceof OffsetMetadataTooLarge) return "OffsetMetadataTooLarge";
        return null;
    }

    private JsonNode answer(JsonNode call) throws Exception {
        String topic = prefix + call.path("topic").asText();
        switch (call.get("call").asText()) {
            case "create" -> create(topic, call.get("partitions").asInt(), call.get("compacted").asBoolean());
            case "grow" -> {
                admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(call.get("partitions").asInt()))).all().get();
                topics.put(topic, call.get("partitions").asInt());
                await("new partitions", () -> ends(partitionsOf(List.of(topic)), OffsetSpec.latest()) != null);
            }
            case "send" -> {
                return send(call);
            }
            case "end" -> {
                return Json.array().add(attempt(() -> end(call))).add(committed());
            }
            case "delete" -> {
                TopicPartition at = partition(call.get("partition").asText());
                var deleted = admin.deleteRecords(Map.of(at, RecordsToDelete.beforeOffset(call.get("before").asLong())));
                return LongNode.valueOf(deleted.lowWatermarks().get(at).get().lowWatermark());
            }
            case "compact" -> compact(call);
            case "commit_group" -> {
                return Json.array().add(attempt(() -> {
                    admin.alterConsumerGroupOffsets(group(), offsets(call.get("offsets"))).all().get();
                    return NullNode.instance;
                })).add(committed());
            }
            case "open" -> {
                Map<String, Object> config = new HashMap<>(Map.of("group.id", group(), "auto.offset.reset", call.get("reset").asText(),
                    "enable.auto.commit", call.get("auto").asBoolean(), "auto.commit.interval.ms", Integer.MAX_VALUE,
                    "max.poll.records", call.get("records").asInt(), "metadata.max.age.ms", 300,
                    "partition.assignment.strategy", CooperativeStickyAssignor.class.getName()));
                String isolation = call.get("isolation").asText();
                readers.put(call.get("consumer").asInt(), new Reader(consumer(config, isolation), isolation, call.get("reset").asText(), new HashSet<>(), new HashSet<>()));
            }
            case "close" -> {
                readers.remove(call.get("consumer").asInt()).consumer().close();
                return committed();
            }
            default -> {
                return answerOfConsumer(call, readers.get(call.get("consumer").asInt()));
            }
        }
        return NullNode.instance;
    }

    private JsonNode answerOfConsumer(JsonNode call, Reader reader) throws Exception {
        KafkaConsumer<String, String> consumer = reader.consumer();
        Set<TopicPartition> assigned = Set.copyOf(consumer.assignment());
        TopicPartition at = call.has("partition") ? partition(call.get("partition").asText()) : null;
        switch (call.get("call").asText()) {
            case "assign" -> {
                consumer.assign(texts(call.get("partitions")).stream().map(this::partition).toList());
                reader.unstarted().retainAll(consumer.assignment());
                reader.sought().retainAll(consumer.assignment());
                consumer.assignment().stream().filter(one -> !assigned.contains(one)).forEach(reader.unstarted()::add);
                return NullNode.instance;
            }
            case "subscribe" -> {
                List<String> names = texts(call.get("topics")).stream().map(name -> prefix + name).toList();
                Set<TopicPartition> existing = partitionsOf(names);
                consumer.subscribe(names, new ConsumerRebalanceListener() {
                    @Override
                    public void onPartitionsRevoked(Collection<TopicPartition> revoked) { }

                    @Override
                    public void onPartitionsAssigned(Collection<TopicPartition> added) {
                        if (!plain) startLikeLogstead(reader, added, existing);
                    }
                });
                return NullNode.instance;
            }
            case "poll" -> {
                return Json.array().add(poll(reader)).add(positions(reader));
            }
            case "commit" -> {
                return Json.array().add(attempt(() -> commit(consumer, call))).add(committed());
            }
            case "ends" -> {
                Set<TopicPartition> all = partitionsOf(topics.keySet());
                Map<TopicPartition, Long> starts = consumer.beginningOffsets(all), ends = consumer.endOffsets(all);
                ObjectNode answer = Json.object();
                all.forEach(one -> answer.putArray(name(one)).add(starts.get(one)).add(ends.get(one)));
                return answer;
            }
            case "time" -> {
                OffsetAndTimestamp found = firstRecord(reader, at, call.get("at").asLong());
                return found == null ? NullNode.instance : Json.array().add(found.offset()).add(found.timestamp());
            }
            case "pause" -> consumer.pause(List.of(at));
            case "resume" -> consumer.resume(List.of(at));
            case "seek" -> {
                consumer.seek(at, call.get("offset").asLong());
                reader.sought().add(at);
            }
            case "seek_to_beginning" -> consumer.seekToBeginning(assigned);
            case "seek_to_end" -> consumer.seekToEnd(assigned);
            case "seek_to_committed" -> consumer.committed(assigned).forEach((one, offset) -> consumer.seek(one, offset.offset()));
            case "seek_to_time" -> {
                for (TopicPartition one : assigned) {
                    OffsetAndTimestamp found = firstRecord(reader, one, call.get("at").asLong());
                    if (found == null) consumer.seekToEnd(List.of(one));
                    else consumer.seek(one, found.offset());
                }
            }
            case "positions" -> { }
            default -> throw new Usage("unknown call " + call);
        }
        if (call.get("call").asText().startsWith("seek_to")) reader.sought().addAll(assigned);
        return positions(reader);
    }

    // ───────── Where logstead differs on purpose

    /** The group keeps where a member begins. Partitions that are younger than the subscription begin with their first record. */
    private void startLikeLogstead(Reader reader, Collection<TopicPartition> added, Set<TopicPartition> existing) {
        KafkaConsumer<String, String> consumer = reader.consumer();
        for (TopicPartition at : seekToStarts(reader, added)) {
            if (!existing.contains(at)) consumer.seekToBeginning(List.of(at));
            groupStarts.put(at, consumer.position(at));
        }
    }

    /** The group also keeps where a consumer with assigned partitions begins, unless it has a member. */
    private void keepStart(Reader reader, TopicPartition at, long position) throws Exception {
        if (readers.values().stream().anyMatch(other -> !other.consumer().subscription().isEmpty() && !other.consumer().assignment().isEmpty())) return;
        long start = reader.reset().equals("earliest") ? ends(Set.of(at), OffsetSpec.earliest()).get(at) : position;
        if (start <= ends(Set.of(at), OffsetSpec.latest()).get(at)) groupStarts.put(at, start);
    }

    /** Sets partitions without a committed offset to the start that the group has kept. Returns those that have neither. */
    private List<TopicPartition> seekToStarts(Reader reader, Collection<TopicPartition> partitions) {
        KafkaConsumer<String, String> consumer = reader.consumer();
        Map<TopicPartition, OffsetAndMetadata> committed = consumer.committed(Set.copyOf(partitions));
        List<TopicPartition> open = new ArrayList<>();
        for (TopicPartition at : partitions) {
            if (committed.get(at) != null) continue;
            if (!groupStarts.containsKey(at)) open.add(at);
            else if (!reader.reset().equals("earliest") && !reader.sought().contains(at)) consumer.seek(at, groupStarts.get(at));
        }
        return open;
    }

    /** Kafka's search also finds markers and aborted records. This reads on from there, to a record that a poll returns. */
    private OffsetAndTimestamp firstRecord(Reader reader, TopicPartition at, long time) throws Exception {
        OffsetAndTimestamp found = reader.consumer().offsetsForTimes(Map.of(at, time)).get(at);
        if (plain) return found;
        try (KafkaConsumer<String, String> scan = consumer(new HashMap<>(), reader.isolation())) {
            scan.assign(List.of(at));
            // Kafka searches one segment only, and finds nothing if its young records were deleted.
            if (found == null) scan.seekToBeginning(List.of(at));
            else scan.seek(at, found.offset());
            long end = scan.endOffsets(List.of(at)).get(at), deadline = System.currentTimeMillis() + LIMIT_MS;
            while (scan.position(at) < end) {
                if (System.currentTimeMillis() > deadline) throw new IOException("the end of " + at + " is not reached");
                for (ConsumerRecord<String, String> record : scan.poll(Duration.ofMillis(10)))
                    if (record.timestamp() >= time) return new OffsetAndTimestamp(record.offset(), record.timestamp());
            }
            return null;
        }
    }

    // ───────── Topics and records

    private void create(String topic, int partitions, boolean compacted) throws Exception {
        if (topics.containsKey(topic)) {
            admin.deleteTopics(List.of(topic)).all().get();
            await("the deletion of offsets", () -> groupOffsets().keySet().stream().noneMatch(at -> at.topic().equals(topic)));
            groupStarts.keySet().removeIf(at -> at.topic().equals(topic));
            // They would continue the sequence numbers of the old topic.
            producers.values().forEach(KafkaProducer::close);
            producers.clear();
        }
        NewTopic wanted = new NewTopic(topic, partitions, (short) 1).configs(Map.of("retention.ms", "-1", "segment.ms", SEGMENT_MS,
            "cleanup.policy", compacted ? "compact,delete" : "delete", "min.cleanable.dirty.ratio", "0",
            "message.timestamp.after.max.ms", String.valueOf(Long.MAX_VALUE)));
        Uuid id = admin.createTopics(List.of(wanted)).topicId(topic).get();
        topics.put(topic, partitions);
        await("the new topic", () -> admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic).topicId().equals(id)
            && ends(partitionsOf(List.of(topic)), OffsetSpec.latest()).values().stream().allMatch(end -> end == 0));
    }

    private KafkaProducer<String, String> producer(int txn) throws IOException {
        if (!producers.containsKey(txn)) {
            Map<String, Object> config = new HashMap<>(Map.of("bootstrap.servers", broker.bootstrap(), "retry.backoff.ms", 10,
                "enable.idempotence", txn >= 0, "max.in.flight.requests.per.connection", 1, "enable.metrics.push", false));
            if (txn >= 0) config.putAll(Map.of("transactional.id", prefix + txn, "transaction.timeout.ms", 900_000));
            producers.put(txn, new KafkaProducer<>(config, new StringSerializer(), new StringSerializer()));
            if (txn >= 0) producers.get(txn).initTransactions();
        }
        if (txn >= 0 && begun.add(txn)) producers.get(txn).beginTransaction();
        return producers.get(txn);
    }

    private JsonNode send(JsonNode call) throws Exception {
        KafkaProducer<String, String> producer = producer(call.path("txn").asInt(-1));
        TopicPartition at = partition(call.get("partition").asText());
        List<Future<RecordMetadata>> sent = new ArrayList<>();
        for (JsonNode record : call.get("records"))
            sent.add(producer.send(new ProducerRecord<>(at.topic(), at.partition(), record.get(2).asLong(), record.get(0).asText(), record.get(1).asText())));
        producer.flush();
        ArrayNode offsets = Json.array();
        for (Future<RecordMetadata> one : sent) offsets.add(one.get().offset());
        return offsets;
    }

    private JsonNode end(JsonNode call) throws Exception {
        int txn = call.get("txn").asInt();
        KafkaProducer<String, String> producer = producer(txn);
        if (call.has("consumer")) {
            KafkaConsumer<String, String> consumer = readers.get(call.get("consumer").asInt()).consumer();
            Map<TopicPartition, OffsetAndMetadata> offsets = offsets(call.path("offsets"));
            if (!call.has("offsets")) consumer.assignment().forEach(at -> offsets.put(at, new OffsetAndMetadata(consumer.position(at))));
            producer.sendOffsetsToTransaction(offsets, consumer.groupMetadata());
        }
        begun.remove(txn);
        if (call.get("commit").asBoolean()) producer.commitTransaction();
        else producer.abortTransaction();
        await("the markers", () -> Set.of(TransactionState.COMPLETE_COMMIT, TransactionState.COMPLETE_ABORT)
            .contains(admin.describeTransactions(List.of(prefix + txn)).description(prefix + txn).get().state()));
        return NullNode.instance;
    }

    /** Closes the segments of these partitions with one more record, and waits for the cleaner. */
    private void compact(JsonNode call) throws Exception {
        Set<String> lines = new HashSet<>();
        for (String name : texts(call.get("partitions"))) {
            TopicPartition at = partition(name);
            long time = call.get("at").asLong();
            long offset = producer(-1).send(new ProducerRecord<>(at.topic(), at.partition(), time, String.valueOf(time), "roll")).get().offset();
            lines.add(at.topic() + " " + at.partition() + " " + offset);
        }
        Path checkpoint = broker.data().resolve(Dirs.CLEANER);
        await("the cleaner", () -> Files.readAllLines(checkpoint).containsAll(lines));
    }

    private Map<TopicPartition, Long> ends(Set<TopicPartition> partitions, OffsetSpec which) throws Exception {
        Map<TopicPartition, OffsetSpec> asked = new HashMap<>();
        partitions.forEach(at -> asked.put(at, which));
        Map<TopicPartition, Long> ends = new HashMap<>();
        admin.listOffsets(asked).all().get().forEach((at, found) -> ends.put(at, found.offset()));
        return ends;
    }

    // ───────── Consumers

    private KafkaConsumer<String, String> consumer(Map<String, Object> config, String isolation) throws IOException {
        config.putAll(Map.of("bootstrap.servers", broker.bootstrap(), "isolation.level", isolation, "fetch.max.wait.ms", 5,
            "retry.backoff.ms", 10, "enable.metrics.push", false));
        return new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
    }

    /** Polls until each partition that is not paused is at its end or has returned an error. */
    private JsonNode poll(Reader reader) throws Exception {
        KafkaConsumer<String, String> consumer = reader.consumer();
        if (positions(reader).toString().contains("NoPosition")) {
            // Until the error comes, Kafka may read the other partitions.
            Set<TopicPartition> running = new HashSet<>(consumer.assignment());
            running.removeAll(consumer.paused());
            consumer.pause(running);
            JsonNode error = attempt(() -> {
                long deadline = System.currentTimeMillis() + LIMIT_MS;
                while (System.currentTimeMillis() < deadline) consumer.poll(Duration.ofMillis(10));
                throw new IOException("a poll without a position returns no error");
            });
            consumer.resume(running);
            return error;
        }
        Set<TopicPartition> all = consumer.subscription().isEmpty() ? consumer.assignment() : partitionsOf(consumer.subscription());
        Map<TopicPartition, Long> starts = ends(all, OffsetSpec.earliest()), highs = ends(all, OffsetSpec.latest()), ends = consumer.endOffsets(all);
        ObjectNode got = Json.object();
        Set<TopicPartition> failed = new HashSet<>();
        await("the ends of the partitions", () -> {
            try {
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(10)))
                    got.withArray(name(new TopicPartition(record.topic(), record.partition())))
                        .add(record.offset() + " " + record.key() + " " + record.value() + " " + record.timestamp());
            } catch (OffsetOutOfRangeException e) {
                e.partitions().forEach(at -> got.withArray(name(at)).add("OffsetOutOfRange"));
                failed.addAll(e.partitions());
                consumer.pause(e.partitions());
            }
            return consumer.assignment().equals(all) && all.stream().allMatch(at -> {
                long position = consumer.position(at);
                return consumer.paused().contains(at) || position >= Math.max(starts.get(at), ends.get(at)) && position <= highs.get(at);
            });
        });
        consumer.resume(failed);
        // The broker answers in order, so the last fetch has ended after this.
        consumer.endOffsets(all);
        return got;
    }

    private JsonNode positions(Reader reader) throws Exception {
        KafkaConsumer<String, String> consumer = reader.consumer();
        if (!plain && !reader.unstarted().isEmpty()) reader.unstarted().retainAll(seekToStarts(reader, reader.unstarted()));
        ObjectNode positions = Json.object();
        for (TopicPartition at : consumer.assignment()) {
            while (!positions.has(name(at))) {
                try {
                    positions.put(name(at), consumer.position(at));
                } catch (NoOffsetForPartitionException e) {
                    // The error can be that of another partition.
                    if (e.partitions().contains(at)) positions.put(name(at), "NoPosition");
                }
            }
        }
        for (TopicPartition at : Set.copyOf(reader.unstarted())) {
            if (!positions.get(name(at)).isNumber()) continue;
            if (!plain) keepStart(reader, at, positions.get(name(at)).asLong());
            reader.unstarted().remove(at);
        }
        reader.sought().clear();
        return positions;
    }

    private JsonNode commit(KafkaConsumer<String, String> consumer, JsonNode call) throws Exception {
        boolean named = call.has("offsets");
        if (call.get("sync").asBoolean()) {
            if (named) consumer.commitSync(offsets(call.get("offsets")));
            else consumer.commitSync();
            return NullNode.instance;
        }
        CompletableFuture<Exception> done = new CompletableFuture<>();
        // An asynchronous commit fails while the coordinator is not known.
        consumer.committed(consumer.assignment());
        if (named) consumer.commitAsync(offsets(call.get("offsets")), (offsets, error) -> done.complete(error));
        else consumer.commitAsync((offsets, error) -> done.complete(error));
        await("the commit", () -> {
            // This runs the callback, and fetches nothing.
            consumer.committed(consumer.assignment());
            consumer.commitSync(Map.of());
            return done.isDone();
        });
        if (done.get() != null) throw done.get();
        return NullNode.instance;
    }

    private Map<TopicPartition, OffsetAndMetadata> groupOffsets() throws Exception {
        return admin.listConsumerGroupOffsets(group()).partitionsToOffsetAndMetadata().get();
    }

    private JsonNode committed() throws Exception {
        ObjectNode all = Json.object();
        groupOffsets().forEach((at, offset) -> all.putArray(name(at)).add(offset.offset()).add(offset.metadata()));
        return all;
    }

    // ───────── Names

    private String group() {
        return prefix + "g";
    }

    private TopicPartition partition(String name) {
        int dash = name.lastIndexOf('-');
        return new TopicPartition(prefix + name.substring(0, dash), Integer.parseInt(name.substring(dash + 1)));
    }

    private String name(TopicPartition at) {
        return at.toString().substring(prefix.length());
    }

    private Set<TopicPartition> partitionsOf(Collection<String> names) {
        Set<TopicPartition> all = new HashSet<>();
        for (String topic : names) for (int i = 0; i < topics.get(topic); i++) all.add(new TopicPartition(topic, i));
        return all;
    }

    /** Each offset comes with the length of its metadata. */
    private Map<TopicPartition, OffsetAndMetadata> offsets(JsonNode node) {
        Map<TopicPartition, OffsetAndMetadata> offsets = new HashMap<>();
        node.fieldNames().forEachRemaining(name ->
            offsets.put(partition(name), new OffsetAndMetadata(node.get(name).get(0).asLong(), "m".repeat(node.get(name).get(1).asInt()))));
        return offsets;
    }

    private static List<String> texts(JsonNode array) {
        List<String> texts = new ArrayList<>();
        array.forEach(text -> texts.add(text.asText()));
        return texts;
    }

    private static void await(String what, Callable<Boolean> isDone) throws Exception {
        for (long deadline = System.currentTimeMillis() + LIMIT_MS; System.currentTimeMillis() < deadline; Thread.sleep(5)) {
            try {
                if (isDone.call()) return;
            } catch (ExecutionException e) {
                if (!(e.getCause() instanceof RetriableException)) throw e;
            }
        }
        throw new IOException("waited too long for " + what);
    }
}
