package oracle;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;

import org.apache.kafka.clients.admin.Admin;

import java.io.PrintStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** consumer-scripts: runs scripts of calls on one real broker, and prints the list of answers of each. */
final class ConsumerScripts {
    /** A script mostly waits for the broker, so several run at once. */
    private static final int THREADS = 8;

    static void run(Path file, PrintStream out) throws Exception {
        List<JsonNode> scripts = Json.parseAll(Files.readString(file));
        Path home = Dirs.scratch();
        ExecutorService threads = Executors.newFixedThreadPool(THREADS);
        try (Broker broker = new Broker(home)) {
            System.setProperty("oracle.broker.log", "WARN");
            broker.init(Map.of("offsets.topic.num.partitions", "1", "transaction.state.log.num.partitions", "1",
                "log.cleaner.backoff.ms", "100", "log.segment.delete.delay.ms", "1000", "log.index.size.max.bytes", "4096"));
            broker.start();
            try (Admin admin = Admin.create(Map.of("bootstrap.servers", broker.bootstrap(), "retry.backoff.ms", "10"))) {
                List<Future<ArrayNode>> answers = new ArrayList<>();
                for (JsonNode script : scripts) {
                    ConsumerScript one = new ConsumerScript(broker, admin, "s" + answers.size() + "-", script);
                    answers.add(threads.submit(one::run));
                }
                for (Future<ArrayNode> answer : answers) Json.print(out, answer.get());
            } finally {
                threads.shutdownNow();
            }
        } finally {
            Dirs.delete(home);
        }
    }

    private ConsumerScripts() { }
}
