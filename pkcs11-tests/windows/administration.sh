# shellcheck shell=bash disable=SC2154
# strongroom.exe as an officer's machine. `run` sources this file after command.sh, whose client names nobody.

desk() { exe "$@" --config desk/config.toml; }
desk_as_on_host() { # desk_as_on_host WORD…: the host's command gives the same answer
    desk "$@" >exe.answer && "$strongroom" "$@" >linux.answer && diff linux.answer exe.answer
}
is_audited() { # is_audited EVENT: the export names the officer and the machine
    grep "\"event\":\"$1\".*\"actor\":{[^}]*\"name\":\"so\".*\"client\":\"desk\"" desk.jsonl
}

fails "a client that names no officer cannot administer" "--users" exe user list
line=$("$strongroom" serve enroll desk --users so --hosts "$host" | grep -o "$host/[^ ']*")
step "an officer's machine is enrolled" desk enroll "$line"

step "user create" desk user create from-windows
step "user lock" desk user lock from-windows
step "user list is as on the host" desk_as_on_host user list --json
step "serve enroll prints a line" saying "strongroom enroll $host/" desk serve enroll web9 --users from-windows --hosts "$host"
step "serve revoke" desk serve revoke web9
step "verify" saying " 0 faults" desk verify

step "backup recovery-key generate" desk backup recovery-key generate --out desk.key
recipient=$(grep -om1 'strongroom-recovery-[0-9a-f]*' "$work/output")
step "backup create streams a backup" desk backup create --recipient "$recipient" --out desk.strongroom-backup
step "Linux decrypts and verifies it" "$strongroom" backup verify desk.strongroom-backup --recovery-key desk.key

step "audit export" desk audit export --out desk.jsonl
step "the host's log continues it" "$strongroom" audit verify --against desk.jsonl
step "it names the officer and the machine" is_audited locked
