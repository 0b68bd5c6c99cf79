# Installs the packages in the working directory, with their dependencies.
# shellcheck shell=sh

if ls ./*.rpm >/dev/null 2>&1; then
    dnf install --assumeyes ./*.rpm
    # rpm cannot rebuild these files, and a rollback needs them.
    mkdir -p /var/lib/keelson/packages
    cp ./*.rpm /var/lib/keelson/packages
else
    # On a new host, unattended-upgrades may hold apt's locks, and the package lists may be missing. They are updated
    # only if needed, because an air-gapped host cannot. apt's timeout does not cover the lock of its lists.
    export DEBIAN_FRONTEND=noninteractive
    install_packages() { apt-get -o DPkg::Lock::Timeout=300 install --yes "$@" ./*.deb; }
    if ! install_packages 2>/dev/null; then
        for _ in 1 2 3 4 5 6; do
            apt-get update && break
            sleep 10
        done
        # Only volume backups need the recommended restic.
        install_packages || install_packages --no-install-recommends
    fi
fi
