# The programs: `ready_NAME` prepares one, `begin_NAME` starts it and lets it sign until $work/enough is there. Sourced by run,
# and by ../hosts/run. If SIGNS_OF_LIFE names a folder, each thread makes a file of its own there whenever it has succeeded.
# With PAUSE_MS, Java, Go and the web servers' clients wait so long after each signature.
as=
[ "$(id -u)" != 0 ] || as="user www-data;"
java_home=$(dirname "$(dirname "$(dpkg -L openjdk-17-jdk-headless | grep '/bin/javac$')")")
java=(env -u JAVA_TOOL_OPTIONS -u JDK_JAVA_OPTIONS "$java_home/bin/java" "${quick_java[@]}" -cp "$work/classes" Signing "$work/java.cfg" "$pin")

counting() { # counting NAME COMMAND…: it ends when $work/enough is there, and prints how much it did
    background "$1" "${@:2}"
    loads+=("$1:$child")
}

folder() { # folder NAME: for one of several web servers
    mkdir "$work/$1"
    ln -s ../{ca,rsa-site,ec-site}.pem "$work/$1"
}

# Each handshake is a signature by a process that was forked after the keys were loaded.
handshakes_with() { # handshakes_with NAME COMMAND…: of the web server at $port
    background "$1.out" "${@:2}"
    wait_for_port "$port" || { cp "$work/$1.out" "$work/output"; failed "$1 starts"; }
    load "$1-rsa" "${rsa[@]}" --threads 1 --pause "${PAUSE_MS:-0}e-3"
    load "$1-ec" --version 1.3 --threads 1 --pause "${PAUSE_MS:-0}e-3"
}

ready_nginx() { folder nginx; }
begin_nginx() {
    new_port
    work=$work/nginx filled "$clients/nginx/nginx.conf" "$pin" "$as" >"$work/nginx/conf"
    handshakes_with nginx /usr/sbin/nginx -c "$work/nginx/conf"
}

ready_apache() {
    folder apache
    mkdir "$work/apache/htdocs"
    echo "signed by the token" >"$work/apache/htdocs/index.html"
}
begin_apache() {
    new_port
    work=$work/apache filled "$clients/apache/apache.conf" "$pin" "${as:+User www-data\\nGroup www-data}" |
        sed "s|@client_port@|$(free_port)|; s|@mpm@|prefork|g" >"$work/apache/conf"
    # In a process group of its own: Apache stops by a signal to its whole group.
    handshakes_with apache setsid /usr/sbin/apache2 -f "$work/apache/conf" -DFOREGROUND
}

# The next Debian's nginx and pkcs11-provider. Its key files name keys of the token.
ready_provider() {
    local key
    newer=$("$clients/newer-debian" trixie nginx pkcs11-provider openssl)
    printf %s "$pin" >"$work/provider.pin"
    sed "s|@MODULE@|$module|; s|^# \(pkcs11-module-token-pin = file:\).*|\1$work/provider.pin|" \
        "$root/examples/openssl/provider.cnf" >"$work/provider.cnf"
    folder provider
    for key in rsa-site ec-site; do
        OPENSSL_CONF=$work/provider.cnf "$newer/bin/openssl" pkey -in "$(uri $key "$pin")" -out "$work/provider/$key.key" || return
    done
}
begin_provider() {
    new_port
    work=$work/provider filled "$clients/nginx/nginx.conf" "$pin" "$as" |
        sed "s|engine:pkcs11:.*object=\([a-z]*-site\)[^\"]*|$work/provider/\1.key|" >"$work/provider/conf"
    handshakes_with provider env OPENSSL_CONF="$work/provider.cnf" "$newer/bin/nginx" -c "$work/provider/conf"
}

ready_java() {
    sed "s#^library = .*#library = $module#" "$root/examples/java/strongroom.cfg" >"$work/java.cfg"
    "$java_home/bin/javac" "${quick_java[@]/#/-J}" -Xlint:all -Werror -d "$work/classes" "$clients/java/Check.java" "$clients/outlive/Signing.java"
}
begin_java() {
    counting java "${java[@]}" "$work/enough" rsa-site ec-site
    logged "java: it logs in" "logged in" java
}

ready_go() {
    . "$clients/go.sh"
    go_build -o "$work/signing" "$clients/outlive/signing.go"
}
begin_go() { counting go env TOKEN_PIN="$pin" "$work/signing" "$module" "$token_name" "$work/enough" rsa-site ec-site; }

ready_ssh-agent() {
    export SSH_AUTH_SOCK=$work/agent
    ssh-keygen -D "$module" | grep " ec-site$" >"$work/ec-site.pub"
}
begin_ssh-agent() {
    background agent.log ssh-agent -D -a "$SSH_AUTH_SOCK" -P "$module"
    wait_for test -S "$SSH_AUTH_SOCK"
    echo "$pin" >"$work/pin"
    work=$work SSH_ASKPASS=$clients/openssh/askpass SSH_ASKPASS_REQUIRE=force step "ssh-agent takes the module" ssh-add -s "$module"
    counting ssh-agent signatures_by_agent
}
signatures_by_agent() {
    local good=0 failed=0
    until [ -e "$work/enough" ]; do
        if timeout 30 ssh-add -T "$work/ec-site.pub"; then
            good=$((good + 1))
        else
            failed=$((failed + 1))
            sleep 0.1
        fi
    done 2>"$work/agent-failures"
    echo "signatures $good, failed $failed"
    sort "$work/agent-failures" | uniq -c
    ((good > 0 && failed == 0))
}

ready_keys() {
    gcc -Wall -Wextra -Werror -I"$root/include" -I"$root/pkcs11-tests/c" "$clients/outlive/making.c" -o "$work/making"
}
begin_keys() { counting keys keys_made "$@"; }
keys_made() { "$work/making" "$module" "$pin" "$work/enough" "$@" | sort | uniq -c; }

no_crash() { # web servers start another process in the place of one that died
    ! cat "$work"/*/{nginx,apache}-error.log 2>/dev/null | grep -E "exit(ed on)? signal|Segmentation|\[(emerg|alert)\]|core dump"
}

reasons() { # reasons NAME: why handshakes failed, by the log of that nginx
    cat "$work/$1/nginx-error.log" 2>/dev/null | grep -o "(SSL: error:[^)]*" | sort | uniq -c
}
