#!/bin/bash
# Shared by the scripts in this directory.
# shellcheck disable=SC2034 # they use the variables
set -euo pipefail
shopt -s inherit_errexit
umask 022
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
PROGRAMS=(keelson kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy keelson-gateway)

git() {
    command git -C "$root" "$@"
}

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# A tag v0.2.0 is the version 0.2.0. What was built before it sorts before it, and what was built after it behind it.
version() {
    local version tag commit
    version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
    tag=v$version
    commit=$(git rev-parse --short=8 HEAD 2>/dev/null) || { echo "$version"; return; }
    if [ "$(git rev-parse --quiet --verify "$tag^{commit}")" = "$(git rev-parse HEAD)" ]; then
        echo "$version"
    elif git merge-base --is-ancestor "$tag" HEAD 2>/dev/null; then
        echo "$version+$(git rev-list --count "$tag..HEAD").$commit"
    else
        echo "$version~$(git rev-list --count HEAD).$commit"
    fi
}

# The Debian name of the architecture of the programs in a directory.
architecture() {
    case $(cd "$1" && readelf --file-header "${PROGRAMS[@]}" | awk '/Machine:/ { print $NF }' | sort -u) in
        X86-64) echo amd64 ;;
        AArch64) echo arm64 ;;
        *) fail "$1 must hold the programs for one architecture, amd64 or arm64" ;;
    esac
}

# The oldest glibc that runs the programs in a directory.
needed_glibc() {
    (cd "$1" && readelf --version-info "${PROGRAMS[@]}") | sed -n 's/.*Name: GLIBC_\([0-9][0-9.]*\).*/\1/p' | sort -V | tail -n 1
}

# Writes a directory to standard output as a reproducible tar archive.
archive() {
    tar --create --directory "$(dirname "$1")" --sort=name --owner=0 --group=0 --numeric-owner \
        --mtime="@$SOURCE_DATE_EPOCH" "$(basename "$1")"
}

# Shows a command's output only if it fails.
quietly() {
    "$@" >"$work/log" 2>&1 || { tail -n 20 "$work/log" >&2; fail "$1 failed"; }
}

# The same sources and programs make the same files.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH LC_ALL=C.UTF-8 TZ=UTC

work=$(mktemp -d -p "${TMPDIR:-/var/tmp}")
trap 'rm -rf "$work"' EXIT
