//! The keys `proxy`, `backup` and `manifests`, with the manual's examples. Only the proxy can resolve the names of the
//! registry and the S3 server.

use std::path::Path;

use crate::cluster_apply::{boot, two_hosts_file};
use crate::cluster_config::{APPLY, HEADER, assert_fails, examples, run, start_pod, wait_for};
use crate::containerd_registries::start_registry;
use crate::machine::Machine;
use crate::packages::MarkedBuilds;
use crate::{ADDRESS, machine_with_kubectl};

const THIRD_HOST_AND_MIRROR: &str = "- {name: three, address: 10.0.0.3, role: control-plane}
registries: {mirrors: {images.test: {endpoint: ['http://mirror.test:5000']}}}
";
const S3_SETTINGS: &str = "endpoint: http://s3.test:9000\naccessKeyId: backups\nsecretAccessKey: s3-password\n";
const START_SERVERS: &str = r"echo 127.0.0.1 s3.test mirror.test >>/etc/hosts; mkdir -p /srv/s3/backups
    printf 'Port 3128\nBasicAuth keelson correct-horse\n' >tinyproxy.conf
    systemd-run /keelson/tinyproxy -d -c /root/tinyproxy.conf
    systemd-run -E HOME=/srv -E MINIO_ROOT_USER=backups -E MINIO_ROOT_PASSWORD=s3-password -E MINIO_UPDATE=off \
        -E MINIO_BROWSER=off -E MINIO_CI_CD=on /keelson/minio server /srv/s3";
const BUCKET: &str = "s3://backups/prod --s3-config s3-proxy.yaml";
const OWN_FILE: &str = "/etc/kubernetes/addons/own.yaml";

fn config_map(name: &str, value: &str) -> Vec<u8> {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{key: {value}}}\n").into()
}

fn wait_for_value(host: &Machine, name: &str, value: &str) {
    wait_for(
        host,
        &format!("kubectl get configmap {name} -o jsonpath={{.data.key}}"),
        value,
    );
}

/// Starts the servers, and writes the configuration.
fn prepare(workstation: &Machine, directory: &Path) {
    for (tool, path, name) in [("s3-server", "env/bin", "minio"), ("tinyproxy", "usr/bin", "tinyproxy")] {
        std::fs::copy(testing::tool(tool).join(path).join(name), directory.join(name)).expect("a copy");
    }
    run(workstation, START_SERVERS);
    start_registry(workstation, directory);
    let keys = ["install/http-proxy", "operate/backup-restore", "operate/manifests"]
        .map(|page| examples(&format!("docs/{page}.md")).0.pop().expect("an example"));
    workstation.write(
        "cluster.yaml",
        (two_hosts_file("control-plane") + THIRD_HOST_AND_MIRROR + &keys.concat()).as_bytes(),
    );
    workstation.write("s3.yaml", S3_SETTINGS.as_bytes());
    workstation.write("s3-proxy.yaml", (S3_SETTINGS.to_owned() + &keys[0]).as_bytes());
    run(workstation, "echo open sesame >backup-passphrase; mkdir addons");
    workstation.write("addons/tool.yaml", &config_map("tool", "first"));
    // More than one Secret holds.
    run(
        workstation,
        "head -c 1100K /dev/urandom | base64 | sed 's/^/# /' >>addons/tool.yaml",
    );
    wait_for(workstation, &format!("keelson backup list --s3 {BUCKET}"), "no backups");
}

#[test]
fn backups_and_manifests_outlive_a_node_behind_a_proxy() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let (workstation, mut hosts) = boot("services", &builds, 3);
    prepare(&workstation, builds.directory.path());
    let backups = || {
        run(&workstation, &format!("keelson backup list --s3 {BUCKET}"))
            .matches(".age")
            .count()
    };
    run(&workstation, "keelson apply -f cluster.yaml");
    assert!(run(&workstation, "keelson apply -f cluster.yaml").contains("nothing to do"));
    let [one, two, three] = &hosts[..] else { unreachable!() };
    wait_for_value(two, "tool", "first");
    start_pod(two, "web", "three", "images.test/web:1", "");
    run(
        two,
        "for unit in kube-{apiserver,controller-manager}; do grep -q HTTPS_PROXY=http /proc/$(systemctl show --value -p MainPID $unit)/environ; done",
    );
    run(
        two,
        "systemctl is-enabled keelson-backup.timer; systemctl start keelson-backup",
    );
    assert_eq!(backups(), 1);
    secrets_are_sealed(two);
    mistakes_change_nothing(two);
    differing_folders_are_reported(one, two);

    eprintln!("--- the other nodes take over");
    run(
        three,
        "keelson config get | sed 's/key: first/key: second/' >cluster.yaml",
    );
    drop(hosts.remove(0));
    let [two, three] = &hosts[..] else { unreachable!() };
    wait_for(two, "kubectl get node one", "NotReady");
    for host in [two, three] {
        run(host, "systemctl start keelson-backup");
    }
    assert_eq!(backups(), 2);
    assert!(run(three, "keelson manifests diff -f cluster.yaml").contains("would change in .data.key"));
    run(three, APPLY);
    wait_for_value(two, "tool", "second");
    run(two, "keelson config rollback");
    wait_for_value(two, "tool", "first");
    run(two, "keelson backup");
    assert_eq!(backups(), 3);

    eprintln!("--- one confirmation prunes for all nodes");
    run(three, &format!("sed -i '/^manifests:/,$d' cluster.yaml; {APPLY}"));
    assert!(run(three, "keelson manifests prune --yes").contains("default/tool pruned"));

    eprintln!("--- a restore brings the add-on back, and a newer folder does not undo it");
    two.write(OWN_FILE, &config_map("own", "harmful"));
    wait_for_value(two, "own", "harmful");
    drop(hosts.remove(1));
    let two = &hosts[0];
    two.write("s3-proxy.yaml", run(&workstation, "cat s3-proxy.yaml").as_bytes());
    let restored = run(
        two,
        &format!("keelson restore {BUCKET} --replace --passphrase-file $(echo open sesame >words; echo words)"),
    );
    assert!(restored.contains("daily backups to s3://backups/prod/ are on"));
    assert_fails(two, "keelson manifests prune", "manifests are paused");
    wait_for_value(two, "own", "edited");
    wait_for_value(two, "tool", "first");
    run(two, "keelson manifests apply");
    wait_for_value(two, "own", "harmful");
    removing_the_keys_undoes_them(two);
}

fn secrets_are_sealed(host: &Machine) {
    let as_node = "kubectl --kubeconfig /etc/kubernetes/pki/kubelet.kubeconfig -n kube-system";
    let state = run(
        host,
        &format!("{as_node} get secret keelson-config -o jsonpath={{.data.state}} | base64 -d"),
    );
    assert!(
        state.contains("mirror.test")
            && !["sesame", "s3-password", "ConfigMap"]
                .iter()
                .any(|text| state.contains(text)),
        "{state}"
    );
    let parts = run(
        host,
        "kubectl -n kube-system get secrets -l keelson.dev/config-part -o name",
    );
    assert_eq!(parts.lines().count(), 3);
    let part = parts.lines().next().expect("a part");
    assert_fails(host, &format!("{as_node} get {part}"), "Forbidden");
    assert!(!run(host, "systemctl show containerd kube-apiserver").contains("correct-horse"));
}

fn mistakes_change_nothing(host: &Machine) {
    run(host, "keelson config get >good.yaml");
    for (edit, complaint) in [
        ("s,/var/backups,/proc,", "backup.folder: cannot write"),
        ("s/s3-password/typo/", "check secretAccessKey"),
        ("s/kind: ConfigMap//", "manifests: tool.yaml: object 1: kind is missing"),
        (
            "s/:3128/:3129/; s/s3.test/10.0.0.99/",
            "cannot connect to 10.0.0.99:3129",
        ),
    ] {
        assert_fails(
            host,
            &format!("sed '{edit}' good.yaml | keelson config apply -f -"),
            complaint,
        );
    }
    assert_fails(host, "keelson backup enable --no-s3", "the cluster configuration sets");
    assert_eq!(run(host, "keelson config diff -f good.yaml"), "no changes\n");
}

fn differing_folders_are_reported(one: &Machine, two: &Machine) {
    for (host, value) in [
        (one, "same"),
        (two, "same"),
        (one, "same"),
        (two, "edited"),
        (one, "same"),
    ] {
        host.write(OWN_FILE, &config_map("own", value));
        run(host, "keelson manifests apply");
    }
    assert_eq!(run(one, "kubectl get configmap own -o jsonpath={.data.key}"), "edited");
    assert_fails(one, "keelson status", "default/own differs on two");
}

fn removing_the_keys_undoes_them(host: &Machine) {
    eprintln!("--- lost Secrets prune nothing, and the file restores them");
    run(
        host,
        "kubectl delete node one three; kubectl -n kube-system delete secrets -l keelson.dev/config-part",
    );
    assert_fails(host, "keelson manifests prune --yes", "was changed or deleted");
    assert_fails(host, "keelson config get >/dev/null", "is missing from this output");
    assert_fails(host, "keelson backup", "was changed or deleted");
    run(
        host,
        "keelson config apply -f good.yaml; keelson manifests apply; kubectl get configmap tool",
    );

    run(host, "head -2 good.yaml | keelson config apply -f -");
    wait_for(host, "systemctl is-enabled keelson-backup.timer || true", "disabled");
    run(
        host,
        "! grep -q PROXY /proc/$(systemctl show --value -p MainPID containerd)/environ",
    );
    assert!(run(host, "keelson status || true").contains("backups: not enabled"));
}

#[test]
fn release_d361a4c_cannot_lose_the_settings_that_moved_to_the_configuration() {
    let (directory, host) = machine_with_kubectl("moved");
    std::fs::copy(
        testing::tool("release-d361a4c").join("keelson"),
        directory.path().join("old-keelson"),
    )
    .expect("a copy");
    run(&host, &format!("keelson init --name one --address {ADDRESS}"));
    run(
        &host,
        "echo open sesame >words; keelson backup enable --passphrase-file words; sleep 1; mkdir addons",
    );
    for file in [OWN_FILE, "addons/own.yaml"] {
        host.write(file, &config_map("own", "same"));
    }
    let write = |keys: &str| host.write("cluster.yaml", (HEADER.to_owned() + keys).as_bytes());
    let count = "keelson backup list | wc -l";

    write("backup: {}");
    assert_fails(&host, APPLY, "the present backups use --passphrase-file");
    write("backup: {keep: 1, passphraseFile: words}\nmanifests: addons");
    assert!(!run(&host, APPLY).contains("warning"));
    assert_eq!(run(&host, count), "2\n");
    run(&host, "sleep 1; systemctl start keelson-backup");
    assert_eq!(run(&host, count), "1\n");
    wait_for(&host, "kubectl describe configmap own", "ClusterConfiguration,one");

    assert_fails(&host, "old-keelson config get", "from a newer release");
    run(
        &host,
        "install -D /keelson/old-keelson /var/lib/keelson/upgrade/keelson",
    );
    assert_fails(&host, "keelson upgrade --back", "the previous release lacks keys");
    write("");
    run(&host, APPLY);
    wait_for(
        &host,
        "keelson config get",
        "keelson backup enable --passphrase-file /root/words",
    );
    run(
        &host,
        "keelson upgrade --back; keelson config get; keelson manifests apply; kubectl get configmap own",
    );
}
