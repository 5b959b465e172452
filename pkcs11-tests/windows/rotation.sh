# shellcheck shell=bash disable=SC2154
# Certificates in Windows' store through a rotation of their key. `run` sources this file after provider.sh.

with_certificate() { # with_certificate FILE SCENE
    cp "$1" linked.crt && openssl x509 -in "$1" -outform DER -out linked.der && replay "$2"
}
signs_for() { # signs_for FILE [SCENE]: the key that the certificate is linked to matches the certificate
    with_certificate "$1" "${2:-linked}" && verified linked.sha256.raw
}
versions_of_web() { "$strongroom" key list | grep -o '\bweb[.a-z0-9]*' | sort -u | xargs; }

"$strongroom" key create web >/dev/null
"$strongroom" certificate self-sign web --subject CN=old --out old.crt >/dev/null
step "a certificate is linked by label, as earlier versions did" with_certificate old.crt link_by_label
step "that link works" signs_for old.crt
step "windows link replaces it" exe windows link web old.crt

"$strongroom" key rotate web >/dev/null
"$strongroom" certificate self-sign web.next --subject CN=new --out new.crt >/dev/null
step "the pending version's certificate is linked" exe windows link web.next new.crt
"$strongroom" key rotate web --finish >/dev/null
step "after the rotation, the old certificate has the old version" signs_for old.crt
step "and the new certificate the new one" signs_for new.crt

mv "$folder/password" password.aside
step "a program opens a linked key before it sets the PIN" signs_for old.crt linked_then_pin
mv password.aside "$folder/password"

step "the old certificate's key is deleted" with_certificate old.crt delete_linked
step "which leaves the active version alone" is_same versions_of_web "echo web"
