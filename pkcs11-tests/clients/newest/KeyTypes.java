import module java.base;
import java.security.Signature;

/**
 * Generates and uses each key type of SunPKCS11. Usage: KeyTypes DIRECTORY PIN CURVE…
 * The directory holds java.cfg, and a public key CURVE.peer for each curve.
 */
final class KeyTypes {
    /** Added to the example's configuration, so that Java's own providers can repeat each operation. */
    private static final String READABLE_SECRETS = """
        attributes(generate, CKO_SECRET_KEY, *) = {
          CKA_SENSITIVE = false
          CKA_EXTRACTABLE = true
        }
        """;
    private static final List<String> HASHES = List.of("SHA1", "SHA224", "SHA256", "SHA384", "SHA512",
        "SHA512/224", "SHA512/256", "SHA3-224", "SHA3-256", "SHA3-384", "SHA3-512");
    private Provider token;
    private byte[] message;

    void main(String[] arguments) throws Exception {
        Path directory = Path.of(arguments[0]);
        String config = Files.readString(directory.resolve("java.cfg")) + READABLE_SECRETS;
        token = Security.getProvider("SunPKCS11").configure("--" + config);
        KeyStore.getInstance("PKCS11", token).load(null, arguments[1].toCharArray());
        message = Files.readAllBytes(Path.of("message"));

        rsa();
        for (String curve : Arrays.copyOfRange(arguments, 2, arguments.length)) {
            ellipticCurve(curve, directory.resolve(curve + ".peer"));
        }
        for (int bits : List.of(128, 192, 256)) {
            cipher("AES", bits, "AES/GCM/NoPadding", new GCMParameterSpec(128, new byte[12]));
        }
        cipher("ChaCha20", 256, "ChaCha20-Poly1305", new IvParameterSpec(new byte[12]));
        cipher("DESede", 168, "DESede/CBC/PKCS5Padding", new IvParameterSpec(new byte[8]));
        for (String hash : HASHES) {
            mac("Hmac" + hash);
        }
        diffieHellman();
    }

    private void rsa() throws Exception {
        KeyPair pair = generatePair("RSA", new RSAKeyGenParameterSpec(2048, RSAKeyGenParameterSpec.F4));
        Signature verifier = Signature.getInstance("SHA256withRSA", "SunRsaSign");
        verifier.initVerify(pair.getPublic());
        verifier.update(message);
        check("RSA signs", verifier.verify(sign("SHA256withRSA", pair)));
        Cipher sender = Cipher.getInstance("RSA/ECB/PKCS1Padding", "SunJCE");
        sender.init(Cipher.ENCRYPT_MODE, pair.getPublic());
        Cipher recipient = Cipher.getInstance("RSA/ECB/PKCS1Padding", token);
        recipient.init(Cipher.DECRYPT_MODE, pair.getPrivate());
        check("RSA decrypts", Arrays.equals(message, recipient.doFinal(sender.doFinal(message))));
    }

    /** Writes the public key, a signature and a shared secret for the caller to check. */
    private void ellipticCurve(String curve, Path peerFile) throws Exception {
        KeyPair pair = generatePair("EC", new ECGenParameterSpec(curve));
        PublicKey peer = KeyFactory.getInstance("EC").generatePublic(new X509EncodedKeySpec(Files.readAllBytes(peerFile)));
        Files.write(Path.of(curve + ".public"), pair.getPublic().getEncoded());
        Files.write(Path.of(curve + ".signature"), sign("SHA256withECDSA", pair));
        Files.write(Path.of(curve + ".secret"), agree(KeyAgreement.getInstance("ECDH", token), pair, peer));
    }

    private void diffieHellman() throws Exception {
        KeyPair pair = KeyPairGenerator.getInstance("DH", token).generateKeyPair();
        KeyPair peer = KeyPairGenerator.getInstance("DH", "SunJCE").generateKeyPair();
        check("DH derives", Arrays.equals(
            agree(KeyAgreement.getInstance("DH", token), pair, peer.getPublic()),
            agree(KeyAgreement.getInstance("DH", "SunJCE"), peer, pair.getPublic())));
        // SunPKCS11 has no generator for generic secrets: they come from key agreement.
        KeyAgreement agreement = KeyAgreement.getInstance("DH", token);
        agreement.init(pair.getPrivate());
        agreement.doPhase(peer.getPublic(), true);
        hkdf(agreement.generateSecret("Generic"));
    }

    private void cipher(String type, int bits, String mode, AlgorithmParameterSpec parameters) throws Exception {
        SecretKey key = generateSecret(type, bits);
        Cipher sender = Cipher.getInstance(mode, token);
        sender.init(Cipher.ENCRYPT_MODE, key, parameters);
        Cipher recipient = Cipher.getInstance(mode, "SunJCE");
        recipient.init(Cipher.DECRYPT_MODE, key, parameters);
        check(type + "-" + bits + " encrypts", Arrays.equals(message, recipient.doFinal(sender.doFinal(message))));
    }

    private void mac(String type) throws Exception {
        SecretKey key = generateSecret(type, 512);
        Mac actual = Mac.getInstance(type, token);
        actual.init(key);
        Mac expected = Mac.getInstance(type, "SunJCE");
        expected.init(key);
        check(type + " authenticates", Arrays.equals(expected.doFinal(message), actual.doFinal(message)));
    }

    private void hkdf(SecretKey secret) throws Exception {
        var parameters = HKDFParameterSpec.ofExtract().addIKM(secret).thenExpand(message, 32);
        check("a generic secret derives with HKDF", Arrays.equals(
            KDF.getInstance("HKDF-SHA256", token).deriveData(parameters),
            KDF.getInstance("HKDF-SHA256", "SunJCE").deriveData(parameters)));
    }

    private KeyPair generatePair(String type, AlgorithmParameterSpec parameters) throws Exception {
        KeyPairGenerator generator = KeyPairGenerator.getInstance(type, token);
        generator.initialize(parameters);
        return generator.generateKeyPair();
    }

    private SecretKey generateSecret(String type, int bits) throws Exception {
        KeyGenerator generator = KeyGenerator.getInstance(type, token);
        generator.init(bits);
        return generator.generateKey();
    }

    private byte[] sign(String algorithm, KeyPair pair) throws Exception {
        Signature signer = Signature.getInstance(algorithm, token);
        signer.initSign(pair.getPrivate());
        signer.update(message);
        return signer.sign();
    }

    private static byte[] agree(KeyAgreement agreement, KeyPair own, PublicKey peer) throws Exception {
        agreement.init(own.getPrivate());
        agreement.doPhase(peer, true);
        return agreement.generateSecret();
    }

    private static void check(String text, boolean condition) {
        if (!condition) {
            throw new AssertionError(text);
        }
        System.out.println("ok " + text);
    }
}
