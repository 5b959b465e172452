import static sun.security.pkcs11.wrapper.PKCS11Constants.*;

import java.util.Collections;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import sun.security.pkcs11.wrapper.CK_ATTRIBUTE;
import sun.security.pkcs11.wrapper.CK_C_INITIALIZE_ARGS;
import sun.security.pkcs11.wrapper.CK_MECHANISM;
import sun.security.pkcs11.wrapper.PKCS11;
import sun.security.pkcs11.wrapper.PKCS11Exception;

/**
 * One session holds the login, and each request opens and closes its own: SessionPerRequest PHASE-FILE MODULE PIN.
 * It uses the JDK's PKCS#11 wrapper directly, because the SunPKCS11 provider pools its sessions.
 */
public final class SessionPerRequest {
    private static final int THREADS = 4;
    private static final int REQUESTS = 100;
    private static PKCS11 token;
    private static long signingKey;

    public static void main(String[] arguments) throws Exception {
        CK_C_INITIALIZE_ARGS locking = new CK_C_INITIALIZE_ARGS();
        locking.flags = CKF_OS_LOCKING_OK;
        token = PKCS11.getInstance(arguments[1], "C_GetFunctionList", locking, false);
        long holder = token.C_OpenSession(0, CKF_SERIAL_SESSION, null, null);
        token.C_Login(holder, CKU_USER, arguments[2].toCharArray());
        token.C_FindObjectsInit(holder, new CK_ATTRIBUTE[] {
            new CK_ATTRIBUTE(CKA_CLASS, CKO_PRIVATE_KEY), new CK_ATTRIBUTE(CKA_LABEL, "ec-site")});
        signingKey = token.C_FindObjects(holder, 1)[0];
        token.C_FindObjectsFinal(holder);
        ExecutorService threads = Executors.newFixedThreadPool(THREADS);
        Phases.run(arguments[0], Map.of("requests", () -> serve(threads)));
    }

    private static Void serve(ExecutorService threads) throws Exception {
        Map<String, Integer> results = new TreeMap<>();
        for (var result : threads.invokeAll(Collections.<Callable<String>>nCopies(REQUESTS, SessionPerRequest::request))) {
            results.merge(result.get(), 1, Integer::sum);
        }
        Check.that(results.toString(), results.equals(Map.of("CKR_OK", REQUESTS)));
        return null;
    }

    private static String request() throws PKCS11Exception {
        long session = token.C_OpenSession(0, CKF_SERIAL_SESSION, null, null);
        try {
            // A session that owns an object must really be closed at the host, and cannot be kept for the next request.
            token.C_GenerateKey(session, new CK_MECHANISM(CKM_AES_KEY_GEN), new CK_ATTRIBUTE[] {new CK_ATTRIBUTE(CKA_VALUE_LEN, 32)});
            token.C_SignInit(session, new CK_MECHANISM(CKM_ECDSA), signingKey);
            token.C_Sign(session, new byte[32]);
            return "CKR_OK";
        } catch (PKCS11Exception failure) {
            return failure.getMessage();
        } finally {
            token.C_CloseSession(session);
        }
    }
}
