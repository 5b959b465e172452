# shellcheck shell=bash
# What the examples in the command's help assume. It builds on fixture.sh.

export STRONGROOM_APPROVER_PASSPHRASE='a long passphrase' STRONGROOM_APPROVER_NEW_PASSPHRASE='another passphrase'
export STRONGROOM_KEY_PASSWORD=other-1234 STRONGROOM_FROM_PIN=1234 STRONGROOM_FROM_SO_PIN=123456

make_files_and_keys() {
    strongroom user create alice
    strongroom key create web
    strongroom key create release --audit-use
    strongroom key create archive --type AES-256
    strongroom key create kek --for wrap --children encrypt
    save_key_id kek
    strongroom key set-attribute "$(<id)" --name trusted --value true --user so
    strongroom key generate-symmetric aes --key-length-bytes 32 --label portable --attributes extractable=true
    strongroom key wrap aes-zero-pad --payload portable --wrapping kek --out saved.wrapped
    strongroom key set-attribute transport --name label --value inbox
    make_closed_key_with_spare
    strongroom approver keygen dora.key --memory-kib 8 --passes 1 >dora.pub
    strongroom kms create-store shop --region eu-central-1
    strongroom kms add-key shop orders
    strongroom certificate request web --host www.example.org --out web.csr
    strongroom certificate sign ca web.csr --out web.pem
    strongroom key export release --out release.pem

    mkdir -p dist live/example.org
    echo text >report.txt
    strongroom crypto sign release report.txt --out report.sig
    strongroom crypto encrypt archive report.txt --out report.enc
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=example.org -keyout live/example.org/privkey.pem -out live/example.org/cert.pem
    while read -r from to; do cp "$from" "$to"; done <<END
report.sig dist/
plain.key server.key
plain.crt server.crt
locked.p12 mail.p12
secret.txt legacy.hex
secret.wrapped partner.wrapped
transport.pem inbox.pem
dora.pub ann-2.pub
recipient recovery.pub
passphrase envelope
user.pw former.pin
audit.log december.jsonl
audit.pem audit-key.pem
END
    strongroom backup create --recipient "$(<recipient)" --out monday.strongroom-backup
}

# Types an answer at a terminal, where the example's command asks for one.
answer() {
    typed=$1
    # shellcheck disable=SC2317,SC2329 # The example calls it.
    strongroom() { echo "$typed" | script -qec "strongroom ${*@Q}" /dev/null; }
}

# Runs each command of the example through this function of functions.sh.
run_through() {
    wrapper=$1 program=$(type -P strongroom)
    # shellcheck disable=SC2317,SC2329 # The example calls it.
    strongroom() { (unset -f strongroom && set +e && "$wrapper" "$program" "$@"); }
}

as_new_client() { with_service env STRONGROOM_CONFIG=client.toml "${@/#LINE/INVITATION}"; }
at_socket() { with_service env STRONGROOM_CONFIG=at-socket.toml "$@"; }
unless_printed() { if [[ $* == *--print-unit* ]]; then "$@"; else first_line "$@"; fi; }
first_entry() { # for a command that follows the log. It ends when it prints to the closed pipe
    timeout 60 "$@" | head -n 1 >entry &
    while [ -n "$(jobs -r)" ]; do strongroom key list >/dev/null; done
    grep -q '^{' entry
}

make_token_with_two_officers() {
    cp empty.toml config.toml
    strongroom cluster activate --reset-policy quorum --reset-threshold 2
    strongroom user create carol --role CO
    local password=$STRONGROOM_OFFICER_PASSWORD
    STRONGROOM_OFFICER_PASSWORD=$STRONGROOM_PASSWORD STRONGROOM_NEW_PASSWORD=$password strongroom user change-password --user carol
    strongroom user create alice
}

prepare() { # prepare COMMAND
    case $1 in
    init | 'cluster activate') cp empty.toml config.toml ;;
    'key import pkcs11' | 'key import softhsm2' | 'slot convert-softhsm2')
        make_softhsm2_token
        pkcs11-tool --module /usr/lib/softhsm/libsofthsm2.so --login --pin 1234 --keypairgen --key-type EC:prime256v1 --extractable
        ;;
    'key replicate' | 'user replicate')
        cp two-slots.toml config.toml
        strongroom --slot 1 backup restore monday.strongroom-backup --recovery-key recovery.key
        export STRONGROOM_DESTINATION_PIN=$STRONGROOM_PASSWORD
        [ "$1" = 'key replicate' ] || STRONGROOM_DESTINATION_PIN=$STRONGROOM_OFFICER_PASSWORD
        ;;
    'key unshare') strongroom key share web bob ;;
    'key set-approvers') answer $'yes\nyes' ;;
    'key close')
        printf '[[slot]]\nservice = "unix:%s/socket"\n' "$PWD" >at-socket.toml
        run_through at_socket
        ;;
    'user logout' | 'host status' | 'host drain' | 'client status') run_through with_service ;;
    login) trap 'strongroom logout' EXIT ;;
    logout) strongroom login ;;
    expiring) cp empty.toml config.toml && strongroom init ;;
    'user change-password') export STRONGROOM_NEW_PASSWORD=her-own-password ;;
    'user former-password')
        cp empty.toml config.toml && strongroom init --reset-policy destroys && strongroom user create alice
        strongroom key create old --type AES-256 --user alice
        STRONGROOM_PIN=alice:$STRONGROOM_PASSWORD save_key_id old
        strongroom backup create --recipient "$(<recipient)" --out before
        export STRONGROOM_PASSWORD=a-temporary-password
        strongroom user set-password alice --destroy-objects
        STRONGROOM_NEW_PASSWORD=her-new-password strongroom user change-password --user alice
        export STRONGROOM_PASSWORD=her-new-password
        strongroom backup restore before --recovery-key recovery.key --only-key "$(<id)"
        ;;
    'user reset request') make_token_with_two_officers ;;
    'user reset '*) make_token_with_two_officers && strongroom user reset request alice ;;
    'user second-factor disable') strongroom user second-factor enable --user so --approver-key ann.key ;;
    'approval request') make_quorum ;;
    'approval sign' | 'approval cancel') make_request approval set-policy 2 --approvers ann,ben && mv request id && answer yes ;;
    emergency | 'emergency unlock') lock_first_officer && answer strongroom ;;
    'emergency quorum-off') make_quorum && answer strongroom ;;
    'emergency '*) save_key_id root && strongroom approver remove cy && answer "$(<id)" ;;
    serve) run_through unless_printed ;;
    'client join') run_through as_new_client ;;
    'client renew')
        # shellcheck disable=SC2016 # The inner shell expands it.
        (set +e && with_service sh -c 'STRONGROOM_CONFIG=client.toml strongroom client join $(strongroom client invite web1 --hosts "$0")' 127.0.0.1:PORT)
        ;;
    'backup restore') save_key_id archive && strongroom key delete archive --yes ;;
    'backup list') strongroom backup create --recipient "$(<recipient)" ;;
    'seal remove') strongroom seal add --passphrase-file envelope ;;
    'audit follow') run_through first_entry ;;
    'audit prune')
        cp empty.toml config.toml
        LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME=-500d sh -c 'strongroom init && strongroom audit export'
        ;;
    esac
}
