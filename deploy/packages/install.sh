#!/bin/sh
# Installs Keelson. Everything that it downloads must be signed with the release key below.
# Nothing runs before the last line, so a truncated copy does nothing.
set -eu
umask 022
KEY_FILE=/etc/keelson/release-key.asc

usage() {
    cat <<END
usage: install.sh [OPTIONS] URL|DIRECTORY

  URL|DIRECTORY    A release, or an unpacked air-gap bundle
  --worker         Leave out the control plane
  --method METHOD  apt, dnf or binaries [default: the first that this host has]
  --key FILE       ASCII-armored release key [default: $KEY_FILE, or else the one in this script]
END
}

built_in_key() {
    cat <<'END'
@KEY@
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

download() {
    case $url in
        file://*) cp "${url#file://}/$1" "$work/" ;;
        *) curl --fail --silent --show-error --location --netrc-optional --retry 2 --output "$work/${1##*/}" "$url/$1" ;;
    esac || fail "cannot get $url/$1"
}

# verify FILE: downloads it with its signature. gpgv reads binary keys only, and exits with 0 for a revoked one.
verify() {
    has gpgv || fail "gpgv is needed to verify the release; install the package gpgv or gnupg2"
    download "$1"
    download "$1.asc"
    tr -d '\r' < "$work/key.asc" | grep -vE '^-|:|^=....$' | base64 -d > "$work/key.gpg"
    gpgv --homedir "$work" --keyring key.gpg --status-fd 1 "$work/${1##*/}.asc" "$work/${1##*/}" |
        grep -q '^\[GNUPG:\] GOODSIG ' || fail "$url has no valid signature by the release key"
}

save_key() {
    install -D -m 644 "$work/key.asc" "$KEY_FILE"
}

isolated_apt() {
    apt-get -o "Dir::Etc::sourcelist=$work/sources.list" -o "Dir::Etc::sourceparts=$work/empty" \
        -o "Dir::State::lists=$work/lists" -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache= "$@"
}

# Verifies a repository before the host's configuration changes.
verify_apt() {
    mkdir -p "$work/empty" "$work/lists/partial"
    echo "deb [signed-by=$work/key.asc] \"$1\" ./" > "$work/sources.list"
    isolated_apt update --error-on=any || fail "$url is unreachable or has no valid signature by the release key"
}

install_offline() {
    # shellcheck source=/dev/null
    host="$(. /etc/os-release && echo "${VERSION_CODENAME:-$ID}") $architecture"
    bundle=$(cat "${url#file://}/offline/platform")
    [ "$host" = "$bundle" ] || fail "this bundle is for $bundle, but this host is $host"
    verify_apt "$url/offline"
    save_key
    isolated_apt -o DPkg::Lock::Timeout=300 install --yes --no-remove "$package" keelson-gateway gpgv dbus
}

install_apt() {
    verify_apt "$url/apt"
    save_key
    echo "deb [signed-by=$KEY_FILE] \"$url/apt\" ./" > /etc/apt/sources.list.d/keelson.list
    apt-get update
    apt-get -o DPkg::Lock::Timeout=300 install --yes --no-remove "$package" keelson-gateway gpgv
}

install_dnf() {
    verify rpm/repodata/repomd.xml
    save_key
    mkdir -p /etc/yum.repos.d
    printf '%s\n' '[keelson]' name=Keelson "baseurl=$url/rpm" gpgcheck=1 repo_gpgcheck=1 "gpgkey=file://$KEY_FILE" \
        > /etc/yum.repos.d/keelson.repo
    dnf install --assumeyes "$package" keelson-gateway
}

install_binaries() {
    verify SHA256SUMS
    line=$(grep "_${architecture}_binaries.tar.gz$" "$work/SHA256SUMS") || fail "the release has no binaries for $architecture"
    name=${line##* }
    download "$name"
    echo "$line" | (cd "$work" && sha256sum --check --quiet) || fail "$name does not match its checksum"
    save_key
    tar --extract --gzip --file "$work/$name" --directory "$work"
    cd "$work/${name%.tar.gz}"
    [ "$package" != keelson-node ] || rm kube-apiserver kube-controller-manager kube-scheduler
    install -D -t /usr/local/bin k*
    cp -r share /usr/local/
}

main() {
    package=keelson-control-plane method=binaries key='' url=''
    ! has dnf || method=dnf
    ! has apt-get || method=apt
    [ ! -e "$KEY_FILE" ] || key=$KEY_FILE
    while [ $# -gt 0 ]; do
        case $1 in
            --worker) package=keelson-node ;;
            --method) method=${2:?--method needs a value}; shift ;;
            --key) key=${2:?--key needs a value}; shift ;;
            -h | --help) usage; exit ;;
            -*) usage >&2; exit 2 ;;
            http://* | https://*) url=${1%/} ;;
            *) url=file://$(realpath -e "$1") ;;
        esac
        shift
    done
    case $method:$url in
        apt:?* | dnf:?* | binaries:?*) ;;
        *) usage >&2; exit 2 ;;
    esac
    case $(uname -m) in
        x86_64) architecture=amd64 ;;
        aarch64) architecture=arm64 ;;
        *) fail "Keelson runs on x86_64 and aarch64, not on $(uname -m)" ;;
    esac
    [ "$(id -u)" = 0 ] || fail "run this script as root"
    [ ! -e /etc/kubernetes/pki/kubelet.kubeconfig ] || fail "this host is already a node; use keelson upgrade"
    [ ! -e "${url#file://}/offline/platform" ] || method=offline

    work=$(mktemp -d -p "${TMPDIR:-/var/tmp}")
    trap 'rm -rf "$work"' EXIT
    # apt verifies signatures as an unprivileged user.
    chmod 755 "$work"
    if [ -n "$key" ]; then cat "$key"; else built_in_key; fi > "$work/key.asc"
    grep -q 'BEGIN PGP PUBLIC KEY' "$work/key.asc" || fail "${key:-this script} has no ASCII-armored public key; use --key"
    export DEBIAN_FRONTEND=noninteractive
    "install_$method" </dev/null
    echo "Keelson is installed. Run keelson preflight, and then keelson init or keelson join."
}

main "$@"
