# shellcheck shell=bash
# Functions for the scripts of cases.txt.

# Runs a command that does not end by itself, up to its first line of output that is no warning.
first_line() {
    local line pid
    exec 9< <(exec "$@" 2>&1)
    pid=$!
    while read -r line <&9 && [[ $line == *'has no effect'* ]]; do :; done
    kill "$pid" 2>/dev/null
    wait "$pid"
    echo "$line"
    cat <&9
    [[ $line == *connect* || $line == *token-initialized* ]]
}

# Runs a command while the sandbox's token is served. INVITATION stands for a new enrolment line, PORT for its port.
with_service() {
    local line pid status words=("$@")
    exec 9< <(exec strongroom serve --listen 127.0.0.1:0 2>&1)
    pid=$!
    while read -r line <&9 && [[ $line != *'programs connect'* ]]; do :; done
    if [[ $* == *INVITATION* ]]; then
        words=("${@/INVITATION/$(strongroom serve enroll new --hosts "${line##* }" 2>/dev/null)}")
    fi
    "${words[@]/%:PORT/:${line##*:}}"
    status=$?
    kill "$pid"
    wait "$pid"
    return $status
}

# Prints what a certificate or request says, without its random parts.
describe() {
    openssl "$1" -in "$2" -noout -text | grep -E 'Algorithm|Subject:|Issuer:|DNS|URI|CA:[TF][RA][UL]|TLS|Signing'
    [ "$1" = req ] || openssl x509 -in "$2" -noout -checkend $((100 * 86400))
}

# Makes a token of SoftHSM2 with one key that can be imported.
make_softhsm2_token() {
    mkdir softhsm
    printf 'directories.tokendir = softhsm/\nlog.level = ERROR\n' >softhsm2.conf
    export SOFTHSM2_CONF=softhsm2.conf
    softhsm2-util --init-token --free --label other --pin 1234 --so-pin 123456 &&
        pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --login --pin 1234 --keygen --key-type AES:32 --label theirs --extractable
}

# Cuts the output of a command short, so that a digest is not masked as a random value.
shortened() {
    "$@" | cut -c1-12
}

# Restores the fixture's backup into slot 1, and makes a user and a key with two versions that only slot 0 has.
make_clone() {
    cp two-slots.toml config.toml &&
        strongroom --slot 1 backup restore backup --recovery-key recovery.key &&
        strongroom user create carol && strongroom key create new && strongroom key rotate new --retire-now
}

# Runs a command with the passphrase of the approvers' key files.
with_passphrase() {
    STRONGROOM_APPROVER_PASSPHRASE=$(cat passphrase) "$@"
}

# Creates the closed key `root`.
make_closed_key() {
    strongroom key create root --approvers ann,ben --needs 2
}

# Creates the closed key `root`, which can do without one of its approvers.
make_closed_key_with_spare() {
    strongroom approver add cy --public-key cy.pub && strongroom key create root --approvers ann,ben,cy --needs 2
}

# Stores a key's ID in the file `id`.
save_key_id() {
    strongroom --json key info "$1" | grep -oE '"id":"[0-9a-f-]{36}"' | head -n 1 | cut -d'"' -f4 >id
}

# Lets a second officer lock the first.
lock_first_officer() {
    STRONGROOM_PASSWORD=$STRONGROOM_OFFICER_PASSWORD strongroom user create second --role CO &&
        strongroom user lock so --user second
}

# Runs a command that makes a request, and stores the request's ID in the file `request`.
make_request() {
    strongroom "$@" | grep -oE '[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}' | tail -n 1 >request
}

# Sets an officers' quorum of ann and ben.
make_quorum() {
    make_request quorum set 2 --approvers ann,ben &&
        with_passphrase strongroom quorum approve "$(cat request)" --approver-key ann.key --approver-key ben.key --yes &&
        strongroom quorum set 2 --approvers ann,ben
}

fingerprint() { strongroom --json approver show "$1.key" | jq -r .data.fingerprint; }
