package oracle;

import com.fasterxml.jackson.databind.JsonNode;

import java.io.BufferedOutputStream;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;

/** Real Kafka as a test oracle: the commands of oracle.sh. Exit status 0 good, 1 something is wrong with a directory, 2 wrong usage. */
public final class Oracle {
    private static final String HELP = String.join("\n",
        "dump [--batches-only] DIR…                      everything the files say, one JSON line per item",
        "judge [--clean|--unclean] [--strict] [--allow-torn-tail] [--no-rebuild] [--now MS] [--config K=V]… [--settings FILE] DIR…",
        "                                                one verdict a directory; exit 1 if any is bad",
        "view [--now MS] [--config K=V]… DIR…            partition states, then all records as a consumer gets them",
        "times --at T[,T…] DIR…                          offsets by timestamp",
        "write SPEC.jsonl OUTDIR                         carry out a spec with Kafka's own log",
        "random N [--seed S] [--keyed] OUTDIR            N varied log.dirs with specs and expected records",
        "compact [--now MS] [--config K=V]… DIR OUTDIR   Kafka's cleaner, once",
        "retention [--now MS] [--config K=V]… DIR OUTDIR Kafka's deleteOldSegments, once",
        "adopt [--append N] [--times T[,T…]] [--unclean] [--broker K=V]… [--home HOME] DIR…",
        "                                                a real broker on copies of the partitions; what a consumer sees",
        "workload [--seed S] [--scale N] [--kill] [--offsets-partitions N] HOME",
        "                                                real clients on a real broker, then a clean stop or SIGKILL",
        "transaction-workload HOME                       every end of a transaction on a real broker, SIGKILL in the middle of a commit",
        "consumer-scripts SCRIPTS.jsonl                  scripts of calls with real clients on a real broker; one list of answers a script",
        "offsets DIR…                                    __consumer_offsets decoded, then what is committed",
        "transactions DIR…                               __transaction_state decoded and checked, then the state of each transactional id",
        "streams [--in-memory] [--fill] RUN.json…         Kafka Streams on declared topologies; one answer a run",
        "streams-random [--seed S] [--count N] OUT.jsonl N random runs with Kafka's answers (100)",
        "");

    public static void main(String[] args) throws Exception {
        PrintStream out = new PrintStream(new BufferedOutputStream(new FileOutputStream(FileDescriptor.out), 1 << 16), false, StandardCharsets.UTF_8);
        int status;
        try {
            status = run(args, out) ? 0 : 1;
        } catch (Usage e) {
            System.err.println("kafka-oracle: " + e.getMessage());
            status = 2;
        } finally {
            out.flush();
        }
        System.exit(status);
    }

    private static boolean run(String[] argv, PrintStream out) throws Exception {
        if (argv.length == 0) throw new Usage("no command; try help");
        Args args = new Args(argv);
        switch (args.command()) {
            case "help":
                out.print(HELP);
                return true;
            case "dump": {
                Dump dump = new Dump(out, !args.flag("batches-only"));
                boolean ok = true;
                for (Path dir : args.dirs()) ok &= dump.run(dir);
                return ok;
            }
            case "judge": {
                Boolean clean = args.flag("clean") ? Boolean.TRUE : args.flag("unclean") ? Boolean.FALSE : null;
                Judge judge = new Judge(out, new Judge.Options(clean, args.flag("strict"), args.flag("allow-torn-tail"), !args.flag("no-rebuild"),
                    args.option("now", null) == null ? null : args.number("now", 0), args.pairs("config"),
                    args.option("settings", null) == null ? null : Path.of(args.option("settings", null))));
                boolean ok = true;
                for (Path dir : args.dirs()) {
                    ok &= judge.run(dir);
                    out.flush(); // verdicts stream
                }
                return ok;
            }
            case "write":
                return write(Path.of(args.word(0, "SPEC")), Path.of(args.word(1, "OUTDIR")).toAbsolutePath().normalize(), out);
            case "view":
                new Maintain(args, out).view();
                return true;
            case "times":
                new Maintain(args, out).times();
                return true;
            case "compact":
                new Maintain(args, out).compact();
                return true;
            case "retention":
                new Maintain(args, out).retention();
                return true;
            case "offsets":
                for (Path dir : args.dirs()) new Offsets(out).run(dir);
                return true;
            case "transactions": {
                boolean ok = true;
                for (Path dir : args.dirs()) ok &= new Transactions(out).run(dir);
                return ok;
            }
            case "broker-start": {
                Broker broker = new Broker(Path.of(args.word(0, "HOME")));
                if (!Files.exists(broker.home.resolve("server.properties"))) broker.init(args.pairs("broker"));
                broker.start();
                out.println(broker.bootstrap());
                return true;
            }
            case "client":
                new Client(args, out).run();
                return true;
            case "adopt": {
                String keep = args.option("home", null);
                Path home = keep != null ? Path.of(keep) : Dirs.scratch();
                try {
                    new Adopt(args.dirs(), home, args, out).run();
                } finally {
                    if (keep == null) Dirs.delete(home);
                }
                return true;
            }
            case "workload":
                new Workload(Path.of(args.word(0, "HOME")), args.number("seed", 1), (int) args.number("scale", 1), args.flag("kill"),
                    (int) args.number("offsets-partitions", 50), out).run();
                return true;
            case "transaction-workload":
                new TransactionWorkload(Path.of(args.word(0, "HOME")), out).run();
                return true;
            case "consumer-scripts":
                ConsumerScripts.run(Path.of(args.word(0, "SCRIPTS.jsonl")), out);
                return true;
            case "random":
                RandomDirs.generate(Integer.parseInt(args.word(0, "N")), args.number("seed", 1), args.flag("keyed"),
                    Path.of(args.word(1, "OUTDIR")).toAbsolutePath().normalize(), out);
                return true;
            case "streams":
                return new Streams(args.flag("in-memory"), args.flag("fill")).run(args.files(), out);
            case "streams-random":
                StreamsRandom.generate((int) args.number("count", 100), args.number("seed", 1), Path.of(args.word(0, "OUT.jsonl")), out);
                return true;
            default:
                throw new Usage("unknown command " + args.command() + "; try help");
        }
    }

    /** Results of every operation on stdout; beside OUTDIR its settings and the records that a reader must find. */
    private static boolean write(Path spec, Path dir, PrintStream out) throws Exception {
        Dirs.delete(dir);
        List<JsonNode> ops = new ArrayList<>();
        for (String line : Files.readAllLines(spec)) if (!line.isBlank()) ops.add(Json.parse(line));
        Spec writer = new Spec(dir, result -> Json.print(out, result));
        writer.run(ops);
        writer.settings().write(Store.Settings.file(dir));
        Expected.write(dir, dir.resolveSibling(dir.getFileName() + ".expected.jsonl"));
        return true;
    }

    private Oracle() { }
}
