# shellcheck shell=bash
# Builds the state from which every case of cases.txt starts.

slot() { printf '[[slot]]\nid = %s\npath = "%s"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n' "$@"; }
service() { printf '[service]\nsocket = "socket"\n'; }
{ slot 0 token.db && service; } >config.toml
{ slot 0 token.db && slot 1 second.db && service; } >two-slots.toml
{ slot 0 second.db && service; } >second.toml
{ slot 0 empty.db && service; } >empty.toml
echo user-1234 >user.pw
echo other-1234 >other.pw
echo 'a long passphrase' >passphrase
printf data >data
printf 0123456789abcdef0123456789abcdef >secret.txt
head -c 32 /dev/zero | tr '\0' '\201' >secret.bin

strongroom init
strongroom user create bob
strongroom key transport create --label transport &
for key in ca site; do strongroom key create $key; done
strongroom key create rsa --type RSA-2048
strongroom key create ml-dsa --type ML-DSA-44
strongroom key create aes --type AES-256 --id 0a
strongroom key create hmac --type HMAC --id 0b
strongroom key create versioned --share-with bob
strongroom key rotate versioned --retire-now
aes() { strongroom key generate-symmetric aes --key-length-bytes 32 --label "$1" --attributes "${@:2}"; }
aes wrapping wrap=true unwrap=true encrypt=false decrypt=false
aes payload extractable=true
strongroom key wrap aes-zero-pad --payload payload --wrapping wrapping --out payload.wrapped

strongroom certificate self-sign ca --ca --subject CN=ca --days 1000 --out ca.pem
strongroom certificate import ca.pem
strongroom certificate request site --subject CN=site --out site.csr
strongroom certificate sign ca site.csr --out site.pem

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout plain.key -subj /CN=plain -days 9 -out plain.crt
openssl req -x509 -key plain.key -subj /CN=plain -days 20 -out renewed.crt
openssl pkey -in plain.key -aes128 -passout file:other.pw -out locked.key
cat locked.key renewed.crt >locked.pem
openssl pkcs12 -export -inkey plain.key -in renewed.crt -passout file:other.pw -out locked.p12

wait
strongroom key transport export transport --out transport.pem
strongroom key wrap-for transport.pem secret.bin --secret --out secret.wrapped
strongroom kms create-store store --region eu-central-1
strongroom kms add-key store first
strongroom serve enroll web --hosts 127.0.0.1:1
for name in ann ben cy; do
    strongroom approver keygen $name.key --approver-passphrase-file passphrase --memory-kib 8 --passes 1 | sed -n 1p >$name.pub
done
for name in ann ben; do strongroom approver add $name --public-key $name.pub; done
strongroom audit key >audit.pem
openssl genpkey -algorithm ed25519 | openssl pkey -pubout -out stranger.pem
strongroom audit export --out audit.log
strongroom backup recovery-key generate --out recovery.key | sed -n 1p >recipient
strongroom backup create --recipient "$(cat recipient)" --passphrase-file passphrase --out backup
