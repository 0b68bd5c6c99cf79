#!/bin/bash
# Builds mariadb.tar in the working directory: an image with Debian's MariaDB server and client, and a shell.
# usage: mariadb.sh HOST-ROOT
set -euo pipefail
# shellcheck disable=SC2034 # functions.sh reads it.
host_root=$(realpath "$1")
# shellcheck source=/dev/null
source "$(dirname "$0")/../../systemd/images/functions.sh"

packages=(busybox-static mariadb-client-core mariadb-server-core)
download packages "${packages[@]}" || { apt-get update -q && rm -r packages && download packages "${packages[@]}"; }
for package in packages/*.deb; do
    dpkg-deb -x "$package" unpacked
done

add_programs /usr/sbin/mariadbd /usr/bin/mariadb
mkdir -p layer/{bin,usr/share/mysql}
mkdir -m 1777 layer/tmp
cp -a unpacked/usr/share/mysql/{charsets,english} layer/usr/share/mysql
cp unpacked/bin/busybox layer/bin/sh
ln -s sh layer/bin/cat
write_image mariadb.tar mariadb:10.11 '{"User": "999", "Env": ["PATH=/usr/sbin:/usr/bin:/bin"], "Cmd": ["mariadbd"]}'
rm -r packages unpacked
