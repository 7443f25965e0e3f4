import java.io.BufferedOutputStream;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;

import org.apache.kafka.tools.DumpLogSegments;

/**
 * Runs `kafka-dump-log --print-data-log` for each file, for tests/kafka/dump_log.rs. The tool ends with an exception at most
 * kinds of damage. This program then prints a line that begins with "Stopped by", and continues with the next file.
 */
public class DumpEach {
    public static void main(String[] files) {
        var out = new BufferedOutputStream(new FileOutputStream(FileDescriptor.out));
        System.setOut(new PrintStream(out, false, StandardCharsets.UTF_8));
        for (String file : files) {
            try {
                DumpLogSegments.main(new String[] {"--print-data-log", "--files", file});
            } catch (Throwable error) {
                System.out.println("Stopped by " + error);
            }
        }
        System.out.flush();
    }
}
