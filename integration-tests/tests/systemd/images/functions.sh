# Builds images from Debian's programs, in the working directory. The caller sets $host_root to a test host's files.
# shellcheck shell=bash disable=SC2154

# Downloads into the directory $1 the other arguments, and the dependencies that a test host lacks.
download() {
    mkdir "$1"
    apt-get install -q --download-only --yes --no-install-recommends -o Debug::NoLocking=true \
        -o "Dir::State::status=$host_root/var/lib/dpkg/status" -o "Dir::Cache::archives=$PWD/$1" "${@:2}"
}

# Copies programs from unpacked/ into layer/, with their libraries.
add_programs() {
    local program library
    for program; do
        install -D "unpacked$program" "layer$program"
        for library in $(LD_LIBRARY_PATH=$PWD/unpacked/usr/lib/x86_64-linux-gnu ldd "unpacked$program" | grep -o '/[^ ]*'); do
            install -D "$library" "layer${library#"$PWD/unpacked"}"
        done
    done
}

# Turns layer/ into the archive $1 of the image $2, with the settings $3.
write_image() {
    local digest
    tar -cf layer.tar -C layer .
    digest=$(sha256sum layer.tar | cut -d' ' -f1)
    printf '{"architecture": "amd64", "os": "linux", "config": %s, "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
        "$3" "$digest" >config.json
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$2" >manifest.json
    tar -cf "$1" manifest.json config.json layer.tar
    rm -r layer layer.tar config.json manifest.json
}
