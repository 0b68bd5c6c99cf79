#!/bin/sh
# Boots and removes hosts under systemd-nspawn, for the systemd tests and the conformance suite.
#
#   boot NAME OPTION...  Becomes systemd-nspawn, in a new cgroup of each hierarchy, which the host sees as its root.
#   unlock-cgroups       Runs on the booted host, where nspawn has mounted the cgroup v1 hierarchies read-only.
#   remove NAME          Kills what is left of the host and removes its cgroups.
set -eu

hierarchies() {
    while read -r _ target kind _; do
        case $kind in cgroup | cgroup2) echo "$target" ;; esac
    done </proc/self/mounts
}

boot() {
    name=$1
    shift
    for parent in $(hierarchies); do
        mkdir "$parent/$name"
        # A new v1 cpuset has no CPUs or memory nodes, so it accepts no process.
        for file in cpuset.cpus cpuset.mems; do
            if [ -e "$parent/$file" ]; then cat "$parent/$file" >"$parent/$name/$file"; fi
        done
        # nspawn creates its cgroups below the ones that it starts in.
        echo 0 >"$parent/$name/cgroup.procs"
    done
    exec systemd-nspawn --boot --register=no --keep-unit --console=pipe --link-journal=no "--machine=$name" "$@"
}

unlock_cgroups() {
    mounts=$(cat /proc/self/mounts)
    echo "$mounts" | while read -r _ target kind options _; do
        case "$kind $options" in "cgroup ro,"*) mount -o remount,bind,rw "$target" ;; esac
    done
}

remove() {
    # An empty name would select every process of this machine.
    name=${1:?}
    deadline=$(($(date +%s) + 60))
    for parent in $(hierarchies); do
        while [ -e "$parent/$name" ] && ! find "$parent/$name" -type d -delete 2>/dev/null; do
            if [ "$(date +%s)" -gt "$deadline" ]; then
                echo "cannot remove the cgroup $parent/$name" >&2
                exit 1
            fi
            # A process of another PID namespace is listed as 0.
            (find "$parent/$name" -name cgroup.procs -exec cat {} + | grep -vx 0 | xargs -r kill -KILL) 2>/dev/null || :
            sleep 0.2
        done
    done
    rm -rf "/run/systemd/nspawn/propagate/$name" || :
}

action=$1
shift
case $action in
    boot) boot "$@" ;;
    unlock-cgroups) unlock_cgroups ;;
    remove) remove "$@" ;;
    *)
        echo "unknown action $action" >&2
        exit 2
        ;;
esac
