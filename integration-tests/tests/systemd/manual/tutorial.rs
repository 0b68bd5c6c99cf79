//! The tutorial, on three hosts and a workstation. The workstation also runs the ACME CA, S3 and the alerts' webhook.

use std::path::Path;

use super::reader::Reader;
use crate::cluster_apply::boot_with;
use crate::cluster_config::{run, wait_for};
use crate::machine::Machine;
use crate::packages::MarkedBuilds;

pub const PAGE: &str = "docs/install/tutorial.md";

const SUBSTITUTIONS: [(&str, &str); 5] = [
    ("\"$RELEASE\"", "/keelson/old-programs"),
    (
        "{email: ops@example.com}",
        "{email: ops@example.com, server: 'https://10.0.0.99:14000/dir', ca: /srv/certs/public.crt}",
    ),
    (
        "\"https://s3.example.com\"",
        "'https://10.0.0.99:9000', caFile: /srv/certs/public.crt",
    ),
    ("https://hooks.example.com", "http://127.0.0.1:8000"),
    (
        "apt install --no-install-recommends prometheus prometheus-alertmanager",
        "dpkg --install /software/monitoring/*.deb",
    ),
];
const START_SERVICES: &str = r#"
dpkg --install /software/workstation/*.deb
echo '10.0.0.200 news.example.com' >>/etc/hosts
echo 'LogLevel ERROR' >>.ssh/config
mkdir -p deploy /srv/certs /srv/s3/backups
cp -r /prometheus deploy
sed -i 's/for: 2m/for: 0s/' deploy/prometheus/alerts.yaml
cd /srv/certs
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=services \
    -addext subjectAltName=IP:10.0.0.99 -addext basicConstraints=CA:FALSE -keyout private.key -out public.crt
echo '{"pebble": {"listenAddress": "10.0.0.99:14000", "managementListenAddress": "10.0.0.99:15000", "httpPort": 80,
    "tlsPort": 443, "certificate": "/srv/certs/public.crt", "privateKey": "/srv/certs/private.key"}}' >/srv/pebble.json
systemd-run -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config /srv/pebble.json
systemd-run -E HOME=/srv -E MINIO_ROOT_USER=KEY_ID -E MINIO_ROOT_PASSWORD=SECRET_KEY -E MINIO_UPDATE=off \
    -E MINIO_BROWSER=off -E MINIO_CI_CD=on /minio/minio server --certs-dir /srv/certs /srv/s3
systemd-run systemd-socket-activate --accept --inetd --listen=127.0.0.1:8000 sh -c 'timeout 5 cat >>/root/notifications'
"#;
const TRUST_ACME_CA: &str = "curl -fsS --cacert /srv/certs/public.crt https://10.0.0.99:15000/roots/0 | tee -a /etc/ssl/certs/ca-certificates.crt";

fn boot_with_software(label: &str, directories: &[(&Path, &str)]) -> Machine {
    let software = testing::tool("manual-software");
    let minio = testing::tool("s3-server").join("env/bin");
    let prometheus = std::fs::canonicalize("../deploy/prometheus").expect("the Prometheus files");
    let more = [
        (&*software, "/software"),
        (&*minio, "/minio"),
        (&*prometheus, "/prometheus"),
    ];
    Machine::boot(label, &[directories, &more[..]].concat())
}

#[test]
fn tutorial_can_be_followed() {
    let builds = MarkedBuilds::with_binaries(&["old"]);
    let (workstation, hosts) = boot_with(boot_with_software, "tutorial", &builds, 3);
    workstation.sh(START_SERVICES);
    wait_for(&workstation, TRUST_ACME_CA, "BEGIN CERTIFICATE");

    Reader::default().follow(&workstation, PAGE, &SUBSTITUTIONS, |command| {
        if command.starts_with("keelson apply ") {
            for host in &hosts {
                run(host, "keelson image load /software/*.tar");
            }
        } else if command.starts_with("amtool ") {
            wait_for(
                &workstation,
                "cat notifications",
                "kube-scheduler on 10.0.0.3:10259 is down",
            );
        }
    });
}
