# shellcheck shell=bash disable=SC2154 # lib.sh sets the variables.
# For the clients that compile Go programs from Debian's source packages. They share one build cache.
export GOCACHE=${artefacts%/*}/go-cache GO111MODULE=off GOPATH=/usr/share/gocode
go=go
# The standard library of Debian 12's Go is already compiled, and other flags would compile it again.
go_std_flags=(-gcflags=std=)

# Selects the Go and the libraries of Debian 13, and sets $folder to the directory in which they are unpacked. cosign and
# Kubernetes share that directory, because the cache knows a package by its path.
use_newer_go() {
    folder=$("$clients/newer-debian" trixie --alone golang-1.24-{go,src} golang-k8s-kms-dev \
        golang-github-{gogo-protobuf,golang-protobuf-1-5,google-go-containerregistry,miekg-pkcs11}-dev \
        golang-github-{opencontainers-go-digest,pkg-errors,secure-systems-lab-go-securesystemslib}-dev \
        golang-github-sigstore-{cosign,protobuf-specs,sigstore}-dev \
        golang-github-{thales-e-security-pool,thalesignite-crypto11,youmark-pkcs8}-dev \
        golang-google-{genproto,grpc,protobuf}-dev golang-golang-x-{crypto,net,sys,term,text}-dev)
    export GOROOT=$folder/root/usr/lib/go-1.24 GOPATH=$folder/root/usr/share/gocode
    go=$GOROOT/bin/go go_std_flags=()
}

# `go build` for a program that runs only briefly: no optimisation, no debug information, and little garbage collection in
# the compiler. Builds with one Go run in turn, so that none repeats the work of another.
go_build() { # go_build ARGUMENT…
    mkdir -p "$GOCACHE"
    GOGC=800 CGO_CFLAGS=-O0 flock "$GOCACHE/$("$go" env GOVERSION).lock" \
        "$go" build -gcflags='all=-N -l -dwarf=false -c=1' "${go_std_flags[@]}" -ldflags='-s -w' "$@"
}
