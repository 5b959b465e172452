# Java's SunPKCS11: keytool, and many threads.
PATH=$(dirname "$(dpkg -L openjdk-17-jdk-headless | grep '/bin/javac$')"):$PATH
unset JAVA_HOME JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS CLASSPATH
sed "s#^library = .*#library = $module#" "$root/examples/java/strongroom.cfg" >"$work/strongroom.cfg"
keys=(keytool "${quick_java[@]/#/-J}" -addprovider SunPKCS11 -providerarg "$work/strongroom.cfg" -storetype PKCS11
    -keystore NONE -storepass "$pin")
for options in "alice-ec -keyalg EC -groupname secp256r1" "alice-rsa -keyalg RSA -keysize 2048"; do
    step "keytool makes a key with a certificate: ${options%% *}" "${keys[@]}" -genkeypair -alias $options -dname CN=alice \
        -providername SunPKCS11-Strongroom
done
says "it lists them" "alice-ec, .*PrivateKeyEntry" "${keys[@]}" -list
step "the programs compile" javac "${quick_java[@]/#/-J}" -d "$work/classes" "$clients"/java/{Check,Load}.java
step "16 threads sign and encrypt" timeout 120 java "${quick_java[@]}" -cp "$work/classes" Load "$work/strongroom.cfg" "$pin" 16 5
