import static sun.security.pkcs11.wrapper.PKCS11Constants.*;

import java.security.Provider;
import java.util.Map;
import java.util.concurrent.Callable;
import javax.crypto.Cipher;
import javax.crypto.KeyGenerator;
import javax.crypto.Mac;
import javax.crypto.SecretKey;
import javax.crypto.spec.IvParameterSpec;
import javax.crypto.spec.SecretKeySpec;
import sun.security.pkcs11.wrapper.CK_ATTRIBUTE;
import sun.security.pkcs11.wrapper.CK_MECHANISM;
import sun.security.pkcs11.wrapper.PKCS11;

/**
 * Makes session keys once, and checks in each phase that they still give the same results:
 * SessionKeys PHASE-FILE MODULE PIN CONFIG.
 */
public final class SessionKeys {
    private static final byte[] DATA = Check.random(64);
    private static final byte[] IV = Check.random(16);

    public static void main(String[] arguments) throws Exception {
        Provider provider = Check.provider(arguments[3]);
        Check.store(provider, arguments[2]);
        // The provider copies a SecretKeySpec into a session key, and caches the handle for as long as the object lives.
        SecretKey hmacSpec = new SecretKeySpec(Check.random(32), "HmacSHA256");
        SecretKey aesSpec = new SecretKeySpec(Check.random(32), "AES");
        SecretKey generated = KeyGenerator.getInstance("AES", provider).generateKey();
        Phases.run(arguments[0], Map.of(
            "an HMAC SecretKeySpec", unchanging(() -> mac(provider, hmacSpec)),
            "an AES SecretKeySpec", unchanging(() -> encrypt(provider, aesSpec)),
            "a key from KeyGenerator", unchanging(() -> encrypt(provider, generated)),
            "an unwrapped data key", unchanging(encryptionWithUnwrappedKey(arguments[1]))));
    }

    /** Runs the operation now, and returns a check that it gives the same result again. */
    private static Callable<?> unchanging(Callable<byte[]> operation) throws Exception {
        byte[] first = operation.call();
        return () -> {
            Check.same("the result has changed", first, operation.call());
            return null;
        };
    }

    private static byte[] mac(Provider provider, SecretKey key) throws Exception {
        Mac mac = Mac.getInstance("HmacSHA256", provider);
        mac.init(key);
        return mac.doFinal(DATA);
    }

    private static byte[] encrypt(Provider provider, SecretKey key) throws Exception {
        Cipher cipher = Cipher.getInstance("AES/CBC/PKCS5Padding", provider);
        cipher.init(Cipher.ENCRYPT_MODE, key, new IvParameterSpec(IV));
        return cipher.doFinal(DATA);
    }

    /** Uses the JDK's PKCS#11 wrapper, because the provider of Java 17 has no AES key wrap. */
    private static Callable<byte[]> encryptionWithUnwrappedKey(String module) throws Exception {
        PKCS11 token = PKCS11.getInstance(module, "C_GetFunctionList", null, true);
        long session = token.C_OpenSession(0, CKF_SERIAL_SESSION | CKF_RW_SESSION, null, null);
        CK_MECHANISM generate = new CK_MECHANISM(CKM_AES_KEY_GEN);
        CK_MECHANISM wrap = new CK_MECHANISM(CKM_AES_KEY_WRAP);
        CK_ATTRIBUTE length = new CK_ATTRIBUTE(CKA_VALUE_LEN, 32);
        long wrappingKey = token.C_GenerateKey(session, generate, new CK_ATTRIBUTE[] {
            length, new CK_ATTRIBUTE(CKA_TOKEN, true), new CK_ATTRIBUTE(CKA_WRAP, true), new CK_ATTRIBUTE(CKA_UNWRAP, true)});
        long original = token.C_GenerateKey(session, generate, new CK_ATTRIBUTE[] {length, new CK_ATTRIBUTE(CKA_EXTRACTABLE, true)});
        byte[] wrapped = token.C_WrapKey(session, wrap, wrappingKey, original);
        token.C_DestroyObject(session, original);
        long dataKey = token.C_UnwrapKey(session, wrap, wrappingKey, wrapped, new CK_ATTRIBUTE[] {
            new CK_ATTRIBUTE(CKA_CLASS, CKO_SECRET_KEY), new CK_ATTRIBUTE(CKA_KEY_TYPE, CKK_AES), new CK_ATTRIBUTE(CKA_ENCRYPT, true)});
        return () -> {
            byte[] ciphertext = new byte[DATA.length];
            token.C_EncryptInit(session, new CK_MECHANISM(CKM_AES_CBC, IV), dataKey);
            token.C_Encrypt(session, 0, DATA, 0, DATA.length, 0, ciphertext, 0, ciphertext.length);
            return ciphertext;
        };
    }
}
