# shellcheck shell=bash disable=SC2154 # lib.sh sets the variables
# For clients that use a closed key: sourced after lib.sh, and after `token`. The default user owns the key `root`, which
# needs two of the approvers dora, erik and fay. Its certificate is in the token, and in $work/root.pem.

owner_runs=(env STRONGROOM_PIN="$pin" STRONGROOM_APPROVER_PASSPHRASE="an approver's passphrase" "$strongroom")
# In front of a program: two approvers open the key for as long as it runs.
with_open_key=("${owner_runs[@]}" key open root --approver-key "$work/dora.key" --approver-key "$work/erik.key" --)

add_approver() { # add_approver NAME
    "${owner_runs[@]}" approver keygen "$work/$1.key" --memory-kib 8 --passes 1 >"$work/$1.txt" &&
        STRONGROOM_OFFICER_PASSWORD=$so_pin "$strongroom" approver add "$1" --public-key "$(head -n 1 "$work/$1.txt")"
}

open_at_service() { # opens the key for this account: the owner asks, and each approver runs a command without a login
    local request approver
    request=$("${owner_runs[@]}" --json key open root --for 10m |
        python3 -c 'import json, sys; print(json.load(sys.stdin)["data"]["request"])') || return
    for approver in erik fay; do
        STRONGROOM_APPROVER_PASSPHRASE="an approver's passphrase" \
            "$strongroom" quorum approve "$request" --approver-key "$work/$approver.key" --yes || return
    done
}

for approver in dora erik fay; do step "an approver, $approver" add_approver "$approver"; done
step "a closed key, which needs two of them" "${owner_runs[@]}" key create root --approvers dora,erik,fay --needs 2
step "its certificate" "${with_open_key[@]}" "$strongroom" certificate self-sign root --ca --days 30 \
    --subject "CN=Closed root" --out "$work/root.pem"
step "the certificate is stored beside it" "${owner_runs[@]}" certificate import "$work/root.pem" --label root
