# shellcheck shell=bash disable=SC2154 # lib.sh and go.sh set the variables.
# The KMS plugin from Kubernetes' test suite, and its configuration from examples/kubernetes.
# shellcheck source=../go.sh
. "$clients/go.sh"
use_newer_go
# The plugin's folder is not where its own import says.
mkdir -p "$work/go/src/k8s.io/kms/plugins"
ln -s "$GOPATH/src/k8s.io/kms/internal/plugins/_mock" "$work/go/src/k8s.io/kms/plugins/mock"
GOPATH=$work/go:$GOPATH

build_plugin() { go_build -o "$work/plugin" k8s.io/kms/plugins/mock; }

page_block() { # page_block LANGUAGE [NUMBER]: the page's first code block in that language, or the one with that number
    awk -v fence='```'"$1" -v number="${2:-1}" '/^```/ { on = $0 == fence && ++seen == number; next } on' \
        "$root/examples/kubernetes/README.md"
}

configure() { # configure PIN [FILE]: writes the plugin's configuration, by default to kms.json
    page_block json | sed "s,/usr/lib/[^\"]*,$module,; s,kubernetes:12345678,$1," >"${2:-kms.json}"
}
