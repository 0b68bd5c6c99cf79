#!/bin/bash
# The clients on the workstation. Usage: clients.sh FUNCTION [ARGUMENT...]
# A writer appends the number of each acknowledged write to its file.
export PATH=$PATH:/keelson KUBECONFIG=/var/lib/keelson/cluster/pki/admin.kubeconfig
cd /root || exit

# The kubeconfig expires like every other certificate.
fetch_kubeconfig() {
    local addresses server copy
    read -ra addresses <servers
    copy=$(mktemp -p .)
    for server in "${addresses[@]}"; do
        ssh "$server" cat $KUBECONFIG >"$copy" && install -D "$copy" $KUBECONFIG && break
    done
    rm "$copy"
}

sql() {
    PGPASSWORD="test" timeout 20 chroot postgres /usr/lib/postgresql/15/bin/psql \
        --host 10.0.0.206 --username postgres --quiet --no-align --tuples-only --command "$1"
}

get_page() {
    # shellcheck disable=SC2016 # the inner shell expands it
    timeout 10 bash -c 'exec 3<>/dev/tcp/$0/80 && printf "GET / HTTP/1.0\r\nHost: web.test\r\n\r\n" >&3 && grep -q Hello <&3' "$1"
}

renew_kubeconfig() {
    while sleep 30; do fetch_kubeconfig; done
}

request_pages() {
    while sleep 0.5; do get_page 10.0.0.205 || get_page 10.0.0.205 || date >>failed-requests; done
}

write_rows() {
    for ((number = 1; ; number++)); do
        sql "insert into history values ($number)" && echo $number >>rows
        sleep 2
    done
}

write_objects() {
    for ((number = 1; ; number++)); do
        kubectl --request-timeout=10s create --raw /api/v1/namespaces/history/configmaps -f - >/dev/null \
            <<<"{\"metadata\": {\"name\": \"$number\"}}" && echo $number >>objects
        sleep 4
    done
}

churn_namespaces() {
    for ((number = 1; ; number++)); do
        kubectl --request-timeout=10s create namespace churn-$number
        kubectl --request-timeout=10s create service clusterip web --tcp=80 --namespace churn-$number && touch churned
        kubectl --request-timeout=10s delete namespace churn-$number --wait=false
        sleep 30
    done
}

"$@"
