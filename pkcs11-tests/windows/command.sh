# strongroom.exe in Wine, as a client of a service on Linux. `run` sources this file.
#
# It needs `exe WORD…` in a fresh prefix, the service at $host, $strongroom on the token's file, and the passwords in the
# environment. Wine takes long to start, so each start shows as much as it can.

as_on_linux() { # as_on_linux WORD…: both commands give the same answer
    exe "$@" >exe.answer && "$strongroom" "$@" >linux.answer && diff linux.answer exe.answer
}

reading() { # reading FILE COMMAND…
    "${@:2}" <"$1"
}

with_password() { # with_password PASSWORD WORD…
    STRONGROOM_PASSWORD=$1 exe "${@:2}"
}

# Enrolment

fails "before an enrolment, the command says how to get one" "not enrolled as a client" exe key list
exe_line=$("$strongroom" serve enroll exe --hosts "$host" | grep -o "$host/[^ ']*")
step "enroll writes this account's configuration" saying 'slot 0 in .*AppData.Roaming.Strongroom.config.toml' exe enroll "$exe_line"
step "enroll --update replaces the client's file" saying "1 in all, 0 new" exe enroll --update
step "status names the service" saying "managed by the service $host" exe status
step "serve status shows the host" saying "$host .*answers" exe serve status

# Keys and signatures. The data has all bytes that a text mode would change.

{ printf 'a\r\nb\nc\032\0\377' && head -c 100000 /dev/urandom; } >exe.data
openssl genpkey -quiet -algorithm RSA -aes256 -pass pass:of-the-file -out exe-rsa.key
openssl pkey -in exe-rsa.key -passin pass:of-the-file -pubout -out exe-rsa.pub
# As `>` of Windows PowerShell writes it.
printf '\357\273\277of-the-file\r\n' | iconv -f UTF-8 -t UTF-16LE >exe.password

step "key create makes a pair" exe key create exe-é
step "key create makes a secret key" exe key create exe-aes --type AES-256
step "key import takes an encrypted file" exe key import exe-rsa.key --label exe-rsa --key-password-file exe.password
step "key list is as on Linux" as_on_linux key list --json
step "key export is as on Linux" as_on_linux key export exe-é
mv exe.answer exe-ec.pub

step "crypto sign signs a file on standard input" reading exe.data exe crypto sign exe-é --signature-format der --out exe.signature
step "OpenSSL verifies it" openssl dgst -sha256 -verify exe-ec.pub -signature exe.signature exe.data
step "an RSA signature is as on Linux" as_on_linux crypto sign exe-rsa exe.data -m sha256-rsa-pkcs
base64 -d exe.answer >exe.signature
step "OpenSSL verifies it by the key that was imported" openssl dgst -sha256 -verify exe-rsa.pub -signature exe.signature exe.data

# Encryption

exe_by_files() {
    echo "an older file" >exe.plain
    exe crypto encrypt exe-aes exe.data --out exe.cipher && exe crypto decrypt exe-aes exe.cipher --out exe.plain &&
        cmp exe.data exe.plain
}
exe_by_pipes() { # longer than what the command keeps of a pipe in memory
    { cat exe.data && head -c 9000000 /dev/urandom; } >exe.long
    cat exe.long | exe crypto encrypt exe-aes | base64 -d >exe.cipher && cat exe.cipher | exe crypto decrypt exe-aes | cmp - exe.long &&
        "$strongroom" crypto decrypt exe-aes exe.cipher | cmp - exe.long
}
step "binary data comes back through files" exe_by_files
step "binary data comes back through pipes, on Linux too" exe_by_pipes

# Certificates

step "certificate request" exe certificate request exe-rsa --host www.example.org --out exe.csr
step "OpenSSL verifies the request" saying "verify OK" openssl req -in exe.csr -noout -verify
step "certificate self-sign" exe certificate self-sign exe-é --subject CN=exe,O=Example --ca --out exe.crt
step "OpenSSL verifies the certificate" openssl verify -check_ss_sig -CAfile exe.crt exe.crt
exe_thumbprint=$(openssl x509 -in exe.crt -noout -fingerprint -sha1 | sed 's/.*=//; s/://g')
fails "windows link refuses another key's certificate" "certificate of the key exe-rsa" exe windows link exe-rsa exe.crt
step "windows link takes a file" saying "thumbprint is $exe_thumbprint" exe windows link exe-é exe.crt
cp "$work/output" exe.linked
step "it prints the subject as it was typed" grep -E "of CN=exe, ?O=Example " exe.linked
"$strongroom" certificate import exe.crt >/dev/null
step "windows link finds the token's certificate" saying "LocalMachine.*$exe_thumbprint" exe windows link exe-é --machine --json
step "windows link --machine warns that TLS needs the machine's enrolment" \
    saying "Services and TLS read .*client join --machine" exe windows link exe-é --machine

# The provider's password

fails "windows password refuses a wrong one" "password of user is wrong" with_password not-the-password windows password user
step "windows password keeps the right one" exe windows password user
step "doctor finds the host and the password" saying "$host.*answers in.*has a stored password for user.*services and TLS need" exe doctor --json
step "windows password --forget" saying "was deleted" exe windows password --forget

# What needs no token, and mistakes

step "explain is as on Linux" as_on_linux explain CKR_KEY_NOT_WRAPPABLE
step "mechanism list is as on Linux" as_on_linux mechanism list
fails "a key that is not there" "no key .*nowhere" exe crypto sign nowhere exe.data
fails "commands for a token's file are absent" "unrecognized subcommand 'init'" exe init
