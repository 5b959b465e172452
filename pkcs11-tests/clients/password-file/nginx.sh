# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# nginx under load while its user's password changes. As root, its workers cannot read the password file.

list_workers() { pgrep -P "$server"; }
are_replaced() { [ "$(list_workers | grep -cvxF "$1")" = 2 ] && ! list_workers | grep -xF "$1"; } # are_replaced OLD-WORKERS

with_new_workers() { # with_new_workers COMMAND…: waits until the command has had that effect
    local before
    before=$(list_workers)
    "$@" && wait_for are_replaced "$before"
}

end_workers() { list_workers | xargs kill -QUIT; }
signs_no_more() { ! timeout 5 "${handshakes[@]}" --count 1; }

configure_nginx() { # configure_nginx engine|provider PIN|file
    local account='' given=''
    [ "$(id -u)" != 0 ] || account="user www-data;"
    [ "$2" = file ] || given=$pin
    save_pin
    filled "$clients/nginx/nginx.conf" "$given" "$account" >nginx.conf
    nginx=(/usr/sbin/nginx -c "$work/nginx.conf")
    [ "$1" = provider ] || return 0
    sed -i "s|engine:pkcs11:.*object=\([a-z]*-site\)[^\"]*|$work/\1.key|" nginx.conf
    sed "${given:+s|^# \(pkcs11-module-token-pin = \).*|\1$given|}" provider.cnf >nginx.cnf
    nginx=(env OPENSSL_CONF="$work/nginx.cnf" "$newer/bin/nginx" -c "$work/nginx.conf")
}

nginx_survives() { # nginx_survives WHERE engine|provider PIN|file lock|end-logins
    configure_nginx "$2" "$3"
    background nginx.out "${nginx[@]}"
    server=$child
    step "$1: nginx starts with the $2 and a $3" wait_for_port "$port"
    load handshakes --pause 0.01
    step "it serves" more 10
    step "the password changes" change_password
    step "the workers are replaced" with_new_workers end_workers
    step "they serve" more 20
    step "it reloads with the old password" with_new_workers kill -HUP "$server"
    step "it serves" more 20
    step "no login has failed" test "$(administer user list --json | grep -o '"failures":[0-9]*' | sort -u)" = '"failures":0'
    configure_nginx "$2" "$3"
    step "it reloads with the new password" with_new_workers "${nginx[@]}" -s reload
    step "it serves" more 20
    unload "no handshake failed"
    if [ "$4" = lock ]; then
        step "the user is locked" administer user lock user
    else
        step "a password change ends the logins" change_password --end-logins
    fi
    step "the workers sign no more" wait_for signs_no_more
    step "they are replaced" with_new_workers pkill -KILL -P "$server"
    step "nor do the new ones" signs_no_more
    stop "$server"
    [ "$4" != lock ] || step "the user is unlocked" administer user unlock user
}
