import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.security.KeyStore;
import java.security.KeyStoreException;
import java.security.PrivateKey;
import java.security.Provider;
import java.security.Signature;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.concurrent.atomic.LongAdder;
import javax.crypto.Cipher;
import javax.crypto.KeyGenerator;
import javax.crypto.SecretKey;
import javax.security.auth.login.LoginException;

/**
 * Signs with keys of the token, two threads for each, until a file appears: Signing CONFIG PIN FILE ALIAS… A token that
 * is not there yet is waited for. Prints `signatures N, failed M` and each kind of failure; any failure is an exit code.
 * PAUSE_MS in the environment is the time that each thread waits after a signature. With SESSION_KEY, each thread also
 * encrypts after each signature, with a session key that was generated at the start, and compares the result.
 * If OUTCOME_LOG names a file, each attempt appends `NAME ok` or `NAME failed: REASON` to it.
 */
public final class Signing {
    private static final LongAdder signatures = new LongAdder();
    private static final Map<String, LongAdder> failures = new ConcurrentSkipListMap<>();
    private static final String signsOfLife = System.getenv("SIGNS_OF_LIFE");
    private static final String outcomeLog = System.getenv("OUTCOME_LOG");
    private static final long pauseMillis = Long.parseLong(System.getenv().getOrDefault("PAUSE_MS", "0"));
    private static Provider provider;
    private static SecretKey sessionKey;
    private static byte[] firstCiphertext;

    public static void main(String[] arguments) throws Exception {
        provider = Check.provider(arguments[0]);
        Path enough = Path.of(arguments[2]);
        KeyStore token = token(arguments[1], enough);
        if (System.getenv("SESSION_KEY") != null) {
            sessionKey = KeyGenerator.getInstance("AES", provider).generateKey();
            firstCiphertext = encryptWithSessionKey();
        }
        System.out.println("logged in");
        List<Thread> threads = new ArrayList<>();
        for (String alias : Arrays.copyOfRange(arguments, 3, arguments.length)) {
            threads.add(new Thread(() -> sign(token, alias, enough)));
            threads.add(new Thread(() -> sign(token, alias, enough)));
        }
        threads.forEach(Thread::start);
        for (Thread thread : threads) {
            thread.join();
        }
        long failed = failures.values().stream().mapToLong(LongAdder::sum).sum();
        System.out.println("signatures " + signatures.sum() + ", failed " + failed);
        failures.forEach((text, times) -> System.out.println("  " + times + " x " + text));
        System.exit(failed == 0 && signatures.sum() > 0 ? 0 : 1);
    }

    private static KeyStore token(String pin, Path enough) throws Exception {
        for (boolean first = true;; first = false) {
            try {
                return Check.store(provider, pin);
            } catch (KeyStoreException | IOException absent) {
                if (Files.exists(enough) || !isAbsence(absent)) {
                    throw absent;
                }
                if (first) {
                    System.out.println("no token: " + absent);
                }
                Thread.sleep(100);
            }
        }
    }

    /** SunPKCS11's polling thread registers the key store just before it records the token, and a login can fall between. */
    private static boolean isAbsence(Exception error) {
        return error instanceof KeyStoreException
                || error.getCause() instanceof LoginException cause && "No token present".equals(cause.getMessage());
    }

    private static void sign(KeyStore token, String alias, Path enough) {
        while (!Files.exists(enough)) {
            try {
                PrivateKey key = (PrivateKey) token.getKey(alias, null);
                String algorithm = key.getAlgorithm().equals("RSA") ? "SHA256withRSA" : "SHA256withECDSA";
                Signature verifier = Signature.getInstance(algorithm);
                verifier.initVerify(token.getCertificate(alias).getPublicKey());
                // One key for as long as all goes well, like a server.
                while (!Files.exists(enough)) {
                    byte[] data = Check.random(500);
                    Signature signer = Signature.getInstance(algorithm, provider);
                    signer.initSign(key);
                    signer.update(data);
                    byte[] signature = signer.sign();
                    verifier.update(data);
                    Check.that("a signature is wrong", verifier.verify(signature));
                    if (sessionKey != null) {
                        Check.same("the session key has changed", firstCiphertext, encryptWithSessionKey());
                    }
                    signatures.increment();
                    logOutcome(alias, "ok");
                    if (signsOfLife != null) {
                        Files.write(Path.of(signsOfLife, "java-" + alias + "-" + Thread.currentThread().getName()), new byte[0]);
                    }
                    if (pauseMillis > 0) {
                        Thread.sleep(pauseMillis);
                    }
                }
            } catch (Exception | AssertionError failure) {
                Throwable reason = failure.getCause() == null ? failure : failure.getCause();
                failures.computeIfAbsent(alias + ": " + reason, text -> new LongAdder()).increment();
                logOutcome(alias, "failed: " + reason);
                pause();
            }
        }
    }

    private static void logOutcome(String alias, String outcome) {
        if (outcomeLog == null) {
            return;
        }
        String line = "java-" + alias + "-" + Thread.currentThread().getName() + " " + outcome + "\n";
        try {
            Files.writeString(Path.of(outcomeLog), line, StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        } catch (IOException failure) {
            throw new UncheckedIOException(failure);
        }
    }

    private static byte[] encryptWithSessionKey() throws Exception {
        Cipher cipher = Cipher.getInstance("AES/ECB/NoPadding", provider);
        cipher.init(Cipher.ENCRYPT_MODE, sessionKey);
        return cipher.doFinal(new byte[16]);
    }

    private static void pause() {
        try {
            Thread.sleep(100);
        } catch (InterruptedException never) {
            throw new AssertionError(never);
        }
    }
}
