import com.sun.net.httpserver.HttpsConfigurator;
import com.sun.net.httpserver.HttpsServer;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.security.KeyStore;
import java.security.KeyStoreException;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.Provider;
import java.security.Security;
import java.security.cert.CertificateParsingException;
import java.security.cert.X509Certificate;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import javax.net.ssl.KeyManager;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.X509ExtendedKeyManager;

/** An HTTPS server with its key in the token: java Https.java strongroom.cfg PIN PORT [ALIAS]. */
public final class Https {
    private static final String SERVER_AUTH = "1.3.6.1.5.5.7.3.1";

    public static void main(String[] arguments) throws Exception {
        Provider provider = Security.getProvider("SunPKCS11").configure(arguments[0]);
        Security.addProvider(provider);
        KeyStore token = KeyStore.getInstance("PKCS11", provider);
        token.load(null, arguments[1].toCharArray());
        String alias = arguments.length > 3 ? arguments[3] : serverAlias(token);
        if (!(token.getKey(alias, null) instanceof PrivateKey key)) {
            throw new KeyStoreException("the token has no private key with the alias " + alias);
        }
        X509Certificate[] chain = Arrays.stream(token.getCertificateChain(alias)).toArray(X509Certificate[]::new);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(new KeyManager[] {new SingleKeyManager(key, chain)}, null, null);
        InetAddress here = InetAddress.getLoopbackAddress();
        HttpsServer server = HttpsServer.create(new InetSocketAddress(here, Integer.parseInt(arguments[2])), 50);
        server.setHttpsConfigurator(new HttpsConfigurator(context));
        server.createContext("/", exchange -> {
            byte[] answer = "hello\n".getBytes();
            exchange.sendResponseHeaders(200, answer.length);
            exchange.getResponseBody().write(answer);
            exchange.close();
        });
        server.start();
    }

    /** The first key whose certificate is for TLS servers. */
    private static String serverAlias(KeyStore token) throws KeyStoreException, CertificateParsingException {
        for (String alias : Collections.list(token.aliases())) {
            if (token.isKeyEntry(alias) && token.getCertificate(alias) instanceof X509Certificate certificate) {
                List<String> purposes = certificate.getExtendedKeyUsage();
                if (purposes != null && purposes.contains(SERVER_AUTH)) {
                    return alias;
                }
            }
        }
        throw new KeyStoreException("no certificate in the token is for TLS servers; name an alias");
    }

    /** Offers one key. Java's own key managers may pick any key of the token, even one for code signing. */
    private static final class SingleKeyManager extends X509ExtendedKeyManager {
        private final PrivateKey key;
        private final X509Certificate[] chain;

        SingleKeyManager(PrivateKey key, X509Certificate[] chain) {
            this.key = key;
            this.chain = chain;
        }

        @Override
        public String chooseServerAlias(String keyType, Principal[] issuers, Socket socket) {
            return keyType.equals(key.getAlgorithm()) ? "server" : null;
        }

        @Override
        public String chooseEngineServerAlias(String keyType, Principal[] issuers, SSLEngine engine) {
            return chooseServerAlias(keyType, issuers, null);
        }

        @Override
        public String[] getServerAliases(String keyType, Principal[] issuers) {
            String alias = chooseServerAlias(keyType, issuers, null);
            return alias == null ? null : new String[] {alias};
        }

        @Override
        public PrivateKey getPrivateKey(String alias) {
            return key;
        }

        @Override
        public X509Certificate[] getCertificateChain(String alias) {
            return chain.clone();
        }

        @Override
        public String chooseClientAlias(String[] keyTypes, Principal[] issuers, Socket socket) {
            return null;
        }

        @Override
        public String[] getClientAliases(String keyType, Principal[] issuers) {
            return null;
        }
    }
}
