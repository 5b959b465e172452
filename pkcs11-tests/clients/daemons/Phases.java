import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.Callable;

/** Lets a script run an application's checks after each restart or failover, by writing the name of the phase to a file. */
final class Phases {
    private Phases() {}

    /** Runs until the process is ended. Prints each failure, and then "PHASE: passed" or "PHASE: failed". */
    static void run(String file, Map<String, Callable<?>> checks) throws Exception {
        for (String previous = "";; Thread.sleep(50)) {
            String phase = Files.readString(Path.of(file));
            if (phase.equals(previous)) {
                continue;
            }
            previous = phase;
            String result = "passed";
            for (var check : checks.entrySet()) {
                try {
                    check.getValue().call();
                } catch (Exception | AssertionError failure) {
                    Throwable cause = failure.getCause() == null ? failure : failure.getCause();
                    System.out.println(phase + ": " + check.getKey() + ": " + cause);
                    result = "failed";
                }
            }
            System.out.println(phase + ": " + result);
        }
    }
}
