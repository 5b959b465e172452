# shellcheck shell=bash disable=SC2154 # run and the files that it sources set the variables.
# Two Java applications at two hosts, with the hooks that `run` calls. Each runs its checks whenever $work/phase changes.
java_applications=(SessionPerRequest SessionKeys)

java_start() {
    local bin application
    local exports=(--add-modules jdk.crypto.cryptoki --add-exports jdk.crypto.cryptoki/sun.security.pkcs11.wrapper=ALL-UNNAMED)
    bin=$(dirname "$(dpkg -L openjdk-17-jdk-headless | grep '/bin/javac$')")
    unset JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS
    sed "s#^library = .*#library = $module#" "$root/examples/java/strongroom.cfg" >"$work/java.cfg"
    step "Java: the applications compile" "$bin/javac" -J-XX:TieredStopAtLevel=1 -Xlint:all -Werror "${exports[@]}" \
        -d "$work/classes" "$clients/java/Check.java" "$here"/*.java
    : >"$work/phase"
    for application in "${java_applications[@]}"; do
        STRONGROOM_CONFIG=$work/two-hosts/config.toml background "$application.log" setsid "$bin/java" -XX:TieredStopAtLevel=1 \
            "${exports[@]}" -cp "$work/classes" "$application" "$work/phase" "$module" "$pin" "$work/java.cfg"
        process_groups+=("$child")
    done
}

phase_passes() { # phase_passes APPLICATION PHASE
    wait_for grep -qE "^$2: (passed|failed)\$|^Exception" "$work/$1.log"
    grep -qx "$2: passed" "$work/$1.log" || { grep -E "^($2|Exception|Caused|\s)" "$work/$1.log"; return 1; }
}

java_check() { # java_check PHASE
    printf %s "$1" >"$work/next-phase"
    mv "$work/next-phase" "$work/phase"
    tried "Java: no request with its own session fails $1" phase_passes SessionPerRequest "$1"
    tried "Java: its session keys work $1" phase_passes SessionKeys "$1"
}
