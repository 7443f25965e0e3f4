import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

/**
 * The job of src/service/pipeline.rs with Kafka's clients. The arguments are the address of a broker, a directory, and
 * the rows, each as `figure,bytes of a value,partitions,bytes of all values`. The broker syncs each request before it
 * answers, and the producer fills large batches, so that there are few syncs.
 */
public class Pipeline {
    static final int KEYS = 100_000;
    static final Duration POSITION_INTERVAL = Duration.ofMillis(100);

    public static void main(String[] args) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", args[0]))) {
            var syncs = new AlterConfigOp(new ConfigEntry("log.flush.interval.messages", "1"), AlterConfigOp.OpType.SET);
            admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.BROKER, ""), List.of(syncs)))
                .all().get();
            // The first run lets the JVM compile the code.
            run(args[0], admin, "warm", args[2].split(","));
            for (String text : Arrays.copyOfRange(args, 2, args.length)) {
                String[] row = text.split(",");
                System.out.println("result " + row[0] + " " + (long) run(args[0], admin, row[0], row));
            }
        }
    }

    /** Returns the records per second. */
    static double run(String address, Admin admin, String topic, String[] row) throws Exception {
        byte[] value = new byte[Integer.parseInt(row[1])];
        Random random = new Random(1);
        random.nextBytes(value);
        long count = Long.parseLong(row[3]) / value.length;
        admin.createTopics(List.of(new NewTopic(topic, Integer.parseInt(row[2]), (short) 1))).all().get();
        Map<String, Object> sending = Map.of("bootstrap.servers", address, "batch.size", 1_000_000, "linger.ms", 20,
            "max.request.size", 16 << 20, "buffer.memory", 128 << 20);
        Map<String, Object> reading = Map.of("bootstrap.servers", address, "group.id", topic,
            "enable.auto.commit", false, "auto.offset.reset", "earliest", "max.poll.records", 10_000);
        try (var producer = new KafkaProducer<>(sending, new ByteArraySerializer(), new ByteArraySerializer());
             var consumer = new KafkaConsumer<>(reading, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(topic));
            while (consumer.assignment().isEmpty()) consumer.poll(POSITION_INTERVAL);
            producer.partitionsFor(topic);
            long began = System.nanoTime();
            var following = CompletableFuture.runAsync(() -> follow(consumer, count));
            for (long number = 0; number < count; number++) {
                byte[] key = ByteBuffer.allocate(8).putLong(random.nextInt(KEYS)).array();
                producer.send(new ProducerRecord<>(topic, key, value));
            }
            producer.flush();
            following.get();
            return count * 1e9 / (System.nanoTime() - began);
        }
    }

    static void follow(KafkaConsumer<byte[], byte[]> consumer, long count) {
        long savedAt = System.nanoTime();
        for (long left = count; left > 0; ) {
            left -= consumer.poll(POSITION_INTERVAL).count();
            if (left <= 0 || System.nanoTime() - savedAt > POSITION_INTERVAL.toNanos()) {
                consumer.commitSync();
                savedAt = System.nanoTime();
            }
        }
    }
}
