# Shell functions for what an installation changes beside its files. `install` sources this file, and ci/package copies it into
# the scripts of the .deb and the .rpm.

# The user and the folder for a token that several services share. Everybody may pass through the folder, because a program
# without HOME looks for its token there: it finds none, where a closed folder would be an error.
create_user_and_folder() {
    getent group strongroom >/dev/null || groupadd --system strongroom
    getent passwd strongroom >/dev/null ||
        useradd --system --gid strongroom --home-dir /var/lib/strongroom --no-create-home \
            --shell /usr/sbin/nologin --comment "Strongroom's shared token" strongroom
    # Who may connect to the service must not reach its files, so this is another group. Whoever connected by the other one
    # goes on; `strongroom doctor` says how to take their access to the files away.
    getent group strongroom-clients >/dev/null || {
        groupadd --system strongroom-clients
        for account in $(getent group strongroom | cut -d: -f4 | tr , ' '); do
            usermod --append --groups strongroom-clients "$account"
        done
    }
    # An existing folder has a token, whose owner chose the mode.
    [ -d /var/lib/strongroom ] || install -d -m 3771 -o root -g strongroom /var/lib/strongroom
}

# The name of a process. It chose that itself, so nothing stays that could steer root's terminal, or that `echo` interprets.
process_name() { cat "/proc/$1/comm" 2>/dev/null | tr -d '\n' | LC_ALL=C tr -c 'A-Za-z0-9 ._:@+-' '?'; }

# Programs that have a replaced or removed file loaded, as "name (process id), ...".
outdated_programs() {
    for maps in /proc/[0-9]*/maps; do
        grep -qsE '/(libstrongroom\.so|strongroom)(\.[a-z-]+)? \(deleted\)$' "$maps" || continue
        process=${maps#/proc/} process=${process%/maps}
        echo "$(process_name "$process") ($process)"
    done | paste -sd, | sed 's/,/, /g'
}

report_upgrade() {
    programs=$(outdated_programs)
    [ -z "$programs" ] || echo "strongroom: these programs use the old version until you restart them: $programs"
}

report_removal() {
    programs=$(outdated_programs)
    [ -z "$programs" ] || echo "strongroom: these programs use the removed version until they end: $programs"
    echo "strongroom: tokens are kept, in /var/lib/strongroom and in each user's ~/.local/share/strongroom"
}

services="strongroom-agent.service strongroom-backup.timer strongroom-enroll-update.timer strongroom-serve.socket strongroom-serve.service"
# Debian's wrapper respects an administrator's policy-rc.d.
service_manager=$(command -v deb-systemd-invoke || echo systemctl)
has_systemd() { [ -d /run/systemd/system ]; }
reload_services() { ! has_systemd || systemctl daemon-reload || true; }
stop_services() { ! has_systemd || $service_manager stop $services 2>/dev/null || true; }

# Restarts what runs. Changes that the agent has not sent yet are in the token's file, and the new agent sends them. Programs go on
# when the service that has their keys is restarted, unless it and they are of a version without `serve logout`.
restart_services() {
    reload_services
    has_systemd || return 0
    $service_manager try-restart strongroom-agent.service || true
    if systemctl --quiet is-active strongroom-serve.service && strongroom serve logout "" >/dev/null 2>&1; then
        $service_manager try-restart strongroom-serve.service || true
    fi
}

# Restarts the service if its etcd has been replaced. When both packages are upgraded, the main one has done that already.
restart_etcd() {
    has_systemd || return 0
    group=$(systemctl show --property=ControlGroup --value strongroom-serve.service) && [ -n "$group" ] || return 0
    for maps in $(grep -lsE '/libexec/strongroom/etcd[^/]* \(deleted\)$' /proc/[0-9]*/maps); do
        grep -qs -- ":$group\$" "${maps%/maps}/cgroup" || continue
        $service_manager try-restart strongroom-serve.service || true
        break
    done
}

# Removes what `cluster create` and `cluster join` added to the service's unit, once the packaged drop-in is gone.
unlink_cluster_drop_in() {
    drop_ins=/etc/systemd/system/strongroom-serve.service.d
    link=$drop_ins/cluster.conf
    [ -L $link ] && [ ! -e $link ] || return 0
    for link in $link /etc/systemd/system/*.wants/strongroom-serve.*; do [ -e "$link" ] || rm -f "$link"; done
    rm -f $drop_ins/cluster-host.conf
    rmdir --ignore-fail-on-non-empty $drop_ins
}
