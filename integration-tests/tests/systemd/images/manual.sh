#!/bin/bash
# Fills the working directory with what the tutorial and the task pages download, because test hosts have no internet:
# Debian packages, and stand-ins for the two images, built from Debian's programs.
# usage: manual.sh HOST-ROOT
set -euo pipefail
host_root=$(realpath "$1")
# shellcheck source=/dev/null
source "$(dirname "$0")/functions.sh"

apt-get update -q
download workstation ca-certificates curl openssl pebble
download monitoring prometheus prometheus-alertmanager
download crun crun
download packages busybox-static postgresql-15
# Debian 12 has no Miniflux.
debootstrap --variant=minbase --download-only --no-resolve-deps --include=miniflux trixie trixie
for package in packages/*.deb trixie/var/cache/apt/archives/miniflux_*.deb; do
    dpkg-deb -x "$package" unpacked
done

add_programs /usr/bin/miniflux
write_image miniflux.tar miniflux/miniflux:2.2.6 \
    '{"User": "65534", "Env": ["LISTEN_ADDR=0.0.0.0:8080"], "Cmd": ["/usr/bin/miniflux"]}'

postgresql=/usr/lib/postgresql/15
add_programs "$postgresql"/bin/{initdb,pg_dump,pg_isready,pg_restore,pgbench,postgres,psql} "$postgresql"/lib/{dict_snowball,hstore,plpgsql}.so
mkdir -p layer/{bin,etc,usr/share,var/run}
mkdir -m 1777 layer/{tmp,var/run/postgresql}
cp -a unpacked/usr/share/postgresql "$host_root/usr/share/zoneinfo" layer/usr/share
cp unpacked/bin/busybox layer/bin/sh
printf '#!/bin/sh\necho C\n' >layer/bin/locale
echo 'postgres:x:999:999::/var/lib/postgresql:/bin/sh' >layer/etc/passwd
cat >layer/bin/start <<'END'
#!/bin/sh -e
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "${POSTGRES_PASSWORD:?}" >/tmp/password
    initdb --encoding=UTF8 --no-sync --pwfile=/tmp/password
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -h '*'
END
chmod +x layer/bin/{locale,start}
write_image postgres.tar postgres:15 "{\"Env\": [\"PATH=$postgresql/bin:/bin\"], \"Cmd\": [\"start\"], \"StopSignal\": \"SIGINT\"}"
rm -r packages trixie unpacked
