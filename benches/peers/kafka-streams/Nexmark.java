import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.*;

/**
 * The queries of src/service/nexmark with Kafka Streams. The arguments are the address of a broker, a directory with
 * the file `events`, and the queries. For each query it writes a file with the events per second and the results.
 *
 * <p>The time runs from the first event until the last record has reached an aggregation or a join. So the start of
 * the application and its last commit are not counted.
 */
public class Nexmark {
    public record Person(long id, String name, String email_address, String credit_card, String city, String state,
                         long date_time, String extra) {}
    public record Auction(long id, String item_name, String description, long initial_bid, long reserve,
                          long date_time, long expires, long seller, long category, String extra) {}
    public record Bid(long auction, long bidder, long price, String channel, String url, long date_time,
                      String extra) {}
    public record Event(Person Person, Auction Auction, Bid Bid) {}

    static final ObjectReader READER = new ObjectMapper().readerFor(Event.class);
    static final Duration WINDOW = Duration.ofSeconds(10);
    static final Set<String> LOCAL = Set.of("or", "id", "ca");
    static final Serde<String> TEXT = Serdes.String();
    static final Serde<Long> LONG = Serdes.Long();

    static volatile long firstNanos, lastNanos;

    public static void main(String[] args) throws Exception {
        Map<String, Object> broker = Map.of("bootstrap.servers", args[0]);
        Path dir = Path.of(args[1]);
        try (Admin admin = Admin.create(broker)) {
            create(admin, "events");
            long count = load(broker, dir.resolve("events"));
            // The first run lets the JVM compile the code.
            create(admin, "warm");
            run(broker, admin, dir, "warm");
            for (String query : Arrays.copyOfRange(args, 2, args.length)) {
                create(admin, query);
                run(broker, admin, dir, query);
                try (PrintWriter out = new PrintWriter(Files.newBufferedWriter(dir.resolve(query)))) {
                    out.println(count * 1e9 / (lastNanos - firstNanos));
                    copyResults(broker, query, out);
                }
            }
        }
    }

    static void create(Admin admin, String topic) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).all().get();
    }

    static long load(Map<String, Object> broker, Path file) throws IOException {
        var config = new HashMap<>(broker);
        config.put("batch.size", 1 << 18);
        long count = 0;
        try (var producer = new KafkaProducer<>(config, TEXT.serializer(), TEXT.serializer());
             var lines = Files.newBufferedReader(file)) {
            for (String line; (line = lines.readLine()) != null; count++) {
                String[] parts = line.split("\t", 2);
                producer.send(new ProducerRecord<>("events", 0, Long.parseLong(parts[0]), null, parts[1]));
            }
        }
        return count;
    }

    static void run(Map<String, Object> broker, Admin admin, Path dir, String query) throws Exception {
        Properties config = new Properties();
        config.putAll(broker);
        config.put("application.id", query);
        config.put("state.dir", dir.resolve("state").toString());
        config.put("commit.interval.ms", 1_000);
        config.put("statestore.cache.max.bytes", 256L << 20);
        config.put("producer.batch.size", 1 << 18);
        // These are faster in memory. The other queries use RocksDB, which is the default.
        if (Set.of("q5", "q7").contains(query)) {
            config.put("dsl.store.suppliers.class",
                org.apache.kafka.streams.state.BuiltInDslStoreSuppliers.InMemoryDslStoreSuppliers.class);
        }
        StreamsBuilder builder = new StreamsBuilder();
        var events = builder.stream("events", Consumed.with(Serdes.Void(), Serdes.ByteArray()));
        build(query, timed(events).mapValues(Nexmark::parse)).to(query, Produced.with(TEXT, TEXT));
        firstNanos = 0;
        try (KafkaStreams streams = new KafkaStreams(builder.build(), config)) {
            streams.start();
            // Only a second look shows that the last commit has sent nothing more to a repartition topic.
            for (int looks = 0; looks < 2; looks = isCaughtUp(admin, query) ? looks + 1 : 0) {
                if (streams.state().hasStartedOrFinishedShuttingDown()) throw new IllegalStateException(query);
                Thread.sleep(300);
            }
        }
    }

    /** Returns the results of a query. An empty key stands for none. */
    static KStream<String, String> build(String query, KStream<Void, Event> events) {
        var bids = events.filter((none, event) -> event.Bid() != null).mapValues(Event::Bid);
        var people = events.filter((none, event) -> event.Person() != null).mapValues(Event::Person);
        var auctions = events.filter((none, event) -> event.Auction() != null).mapValues(Event::Auction);
        var atClose = Suppressed.untilWindowCloses(Suppressed.BufferConfig.unbounded());
        var windows = TimeWindows.ofSizeWithNoGrace(WINDOW);
        return switch (query) {
            case "q1", "warm" -> bids.map((none, bid) -> KeyValue.pair("", "[" + bid.auction() + "," + bid.bidder() + ","
                + bid.price() * 908 / 1_000 + "," + bid.date_time() + ",\"" + bid.extra() + "\"]"));
            case "q2" -> bids.filter((none, bid) -> bid.auction() % 123 == 0)
                .map((none, bid) -> KeyValue.pair("", pair(bid.auction(), bid.price())));
            case "q3" -> {
                var sellers = people.filter((none, person) -> LOCAL.contains(person.state()))
                    .map((none, p) -> KeyValue.pair(p.id(), p.name() + "," + p.city() + "," + p.state()));
                var sales = auctions.filter((none, auction) -> auction.category() == 10)
                    .map((none, auction) -> KeyValue.pair(auction.seller(), auction.id()));
                yield byKey(sellers, LONG, TEXT).join(byKey(sales, LONG, LONG), (seller, sale) -> seller + "," + sale,
                        JoinWindows.ofTimeDifferenceWithNoGrace(Duration.ofHours(24)),
                        StreamJoined.with(LONG, TEXT, LONG))
                    .selectKey((seller, row) -> "");
            }
            case "q5" -> {
                var counts = byKey(bids.map((none, bid) -> KeyValue.pair(bid.auction(), "")), LONG, TEXT)
                    .groupByKey().windowedBy(windows.advanceBy(Duration.ofSeconds(2))).count()
                    .suppress(atClose).toStream()
                    .map((window, count) -> KeyValue.pair("" + window.window().end(), pair(count, window.key())));
                yield byKey(counts, TEXT, TEXT).groupByKey().reduce(Nexmark::larger).toStream();
            }
            case "q7" -> byKey(bids.map((none, bid) -> KeyValue.pair("", pair(bid.price(), bid.auction()))), TEXT, TEXT)
                .groupByKey().windowedBy(windows).reduce(Nexmark::larger).suppress(atClose).toStream()
                .selectKey((window, best) -> "" + window.window().end());
            case "q8" -> {
                var names = people.map((none, p) -> KeyValue.pair(inWindow(p.date_time(), p.id()), p.name()));
                var sellers = auctions.map((none, a) -> KeyValue.pair(inWindow(a.date_time(), a.seller()), ""));
                // The two repartition topics reach the join at different times, so it needs a grace period.
                yield byKey(names, TEXT, TEXT).join(byKey(sellers, TEXT, TEXT), (name, none) -> name,
                    JoinWindows.ofTimeDifferenceAndGrace(WINDOW, Duration.ofMinutes(2)),
                    StreamJoined.with(TEXT, TEXT, TEXT));
            }
            default -> byKey(bids.map((none, bid) -> KeyValue.pair(bid.bidder(), "")), LONG, TEXT)
                .groupByKey().windowedBy(SessionWindows.ofInactivityGapWithNoGrace(WINDOW)).count()
                .suppress(atClose).toStream().filter((session, count) -> count != null)
                .map((session, count) -> KeyValue.pair(session.window().end() + WINDOW.toMillis() + " "
                    + session.window().start() + " " + session.key(), "" + count));
        };
    }

    static <K, V> KStream<K, V> byKey(KStream<K, V> stream, Serde<K> keys, Serde<V> values) {
        return timed(stream.repartition(Repartitioned.with(keys, values)));
    }

    static <K, V> KStream<K, V> timed(KStream<K, V> stream) {
        return stream.peek((key, value) -> {
            lastNanos = System.nanoTime();
            if (firstNanos == 0) firstNanos = lastNanos;
        });
    }

    static Event parse(byte[] json) {
        try {
            return READER.readValue(json);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    static String inWindow(long timeMs, long person) {
        return (timeMs / WINDOW.toMillis() + 1) * WINDOW.toMillis() + " " + person;
    }

    static String pair(long first, long second) {
        return "[" + first + "," + second + "]";
    }

    /** Compares two pairs by their numbers. A number with more digits is larger. */
    static String larger(String one, String other) {
        int comma = one.indexOf(','), order = comma - other.indexOf(',');
        if (order == 0) order = one.substring(0, comma).compareTo(other.substring(0, comma));
        if (order == 0) order = one.length() - other.length();
        if (order == 0) order = one.compareTo(other);
        return order > 0 ? one : other;
    }

    /** Returns whether the application has committed the ends of its input and of its repartition topics. */
    static boolean isCaughtUp(Admin admin, String query) throws Exception {
        var committed = admin.listConsumerGroupOffsets(query).partitionsToOffsetAndMetadata().get();
        var wanted = new HashMap<TopicPartition, OffsetSpec>();
        for (String topic : admin.listTopics().names().get()) {
            if (topic.equals("events") || topic.startsWith(query + "-") && topic.endsWith("-repartition")) {
                wanted.put(new TopicPartition(topic, 0), OffsetSpec.latest());
            }
        }
        return firstNanos != 0 && admin.listOffsets(wanted).all().get().entrySet().stream().allMatch(end ->
            committed.get(end.getKey()) != null && committed.get(end.getKey()).offset() == end.getValue().offset());
    }

    static void copyResults(Map<String, Object> broker, String topic, PrintWriter out) {
        try (var consumer = new KafkaConsumer<>(broker, TEXT.deserializer(), TEXT.deserializer())) {
            TopicPartition partition = new TopicPartition(topic, 0);
            consumer.assign(List.of(partition));
            consumer.seekToBeginning(List.of(partition));
            long end = consumer.endOffsets(List.of(partition)).get(partition);
            while (consumer.position(partition) < end) {
                consumer.poll(Duration.ofSeconds(1)).forEach(row -> out.println(row.key() + "\t" + row.value()));
            }
        }
    }
}
