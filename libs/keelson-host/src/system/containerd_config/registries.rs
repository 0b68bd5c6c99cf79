//! Makes containerd take its registry settings from `hosts.toml` files. No I/O.

use serde_json::{Value, json};
use toml_edit::{DocumentMut, Item};

use super::edit::{get, has_bin_dirs, keys, layout, remove, set, text};

pub const HOSTS_DIR: &str = "/etc/containerd/certs.d";

/// Removes the inline mirrors and TLS settings, and returns them in the format of the key `registries`. containerd
/// reads no `hosts.toml` beside them, and 2.2.0 and 2.2.1 do not even load CRI.
pub fn take_inline(config: &mut DocumentMut) -> Option<Value> {
    let section = ["plugins", layout(config).images, "registry"];
    let mut found = Value::Null;
    let mirrors = [&section[..], &["mirrors"]].concat();
    for name in keys(config, &mirrors) {
        let endpoints = get(config, &[&mirrors[..], &[&name, "endpoint"]].concat()).and_then(Item::as_array);
        found["mirrors"][&name]["endpoint"] = endpoints
            .into_iter()
            .flatten()
            .filter_map(|url| url.as_str())
            .map(with_default_scheme)
            .collect();
        remove(config, &[&mirrors[..], &[&name]].concat());
    }
    for host in keys(config, &[&section[..], &["configs"]].concat()) {
        let path = [&section[..], &["configs", &host, "tls"]].concat();
        let Some(tls) = get(config, &path) else { continue };
        let file = |key| tls.get(key)?.as_str().filter(|path| !path.is_empty());
        found["configs"][&host]["tls"] = json!({
            "ca_file": file("ca_file"),
            "cert_file": file("cert_file"),
            "key_file": file("key_file"),
            "insecure_skip_verify": tls.get("insecure_skip_verify").and_then(Item::as_bool),
        });
        remove(config, &path);
    }
    (!found.is_null()).then_some(found)
}

fn with_default_scheme(endpoint: &str) -> String {
    let is_local =
        endpoint.starts_with("[::1]") || matches!(endpoint.split([':', '/']).next(), Some("localhost" | "127.0.0.1"));
    if is_local {
        format!("http://{endpoint}")
    } else {
        endpoint.to_owned()
    }
}

/// Whether the output of `containerd config dump` makes pulls look in [`HOSTS_DIR`].
pub fn reads_hosts_dir(dump: &DocumentMut) -> bool {
    let directories = directories(dump);
    let pulls_locally = get(dump, &["plugins", layout(dump).images, "use_local_image_pull"]).and_then(Item::as_bool);
    directories.contains(&HOSTS_DIR) && (directories.len() == 1 || pulls_locally != Some(false))
}

fn directories(config: &DocumentMut) -> Vec<&str> {
    let list = text(config, &["plugins", layout(config).images, "registry", "config_path"]);
    list.unwrap_or_default()
        .split_terminator(':')
        .map(|path| path.trim_end_matches('/'))
        .collect()
}

/// Puts [`HOSTS_DIR`] before those of the directories in `dump` that exist.
pub fn add_hosts_dir(config: &mut DocumentMut, dump: &DocumentMut, exists: impl Fn(&str) -> bool) {
    let images = layout(config).images;
    let mut list = vec![HOSTS_DIR];
    list.extend(
        directories(dump)
            .into_iter()
            .filter(|path| *path != HOSTS_DIR && exists(path)),
    );
    set(config, &["plugins", images, "registry", "config_path"], list.join(":"));
    // The transfer service, which pulls since 2.1, takes a list for one path.
    if list.len() > 1 && has_bin_dirs(dump) {
        set(config, &["plugins", images, "use_local_image_pull"], true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_settings_are_taken_and_credentials_stay() {
        let mut config: DocumentMut = "version = 2
            [plugins.'io.containerd.grpc.v1.cri'.registry]
            mirrors.'docker.io'.endpoint = ['localhost:5000', 'localhost.example']
            configs.m = {tls = {ca_file = '/ca', key_file = ''}, auth = {username = 'u'}}"
            .parse()
            .unwrap();
        let found = take_inline(&mut config).unwrap();
        assert_eq!(
            found["mirrors"],
            json!({"docker.io": {"endpoint": ["http://localhost:5000", "localhost.example"]}})
        );
        assert_eq!(
            found["configs"]["m"]["tls"],
            json!({"ca_file": "/ca", "cert_file": null, "key_file": null, "insecure_skip_verify": null})
        );
        assert_eq!(take_inline(&mut config), None);
        assert!(config.to_string().contains("username = 'u'"));
    }

    #[test]
    fn directories_in_use_are_kept() {
        for (before, after) in [
            ("", &[HOSTS_DIR][..]),
            ("/etc/containerd/certs.d:/missing", &[HOSTS_DIR]),
            ("/own", &[HOSTS_DIR, "/own"]),
        ] {
            let dump: DocumentMut = format!(
                "version = 3
                plugins.'io.containerd.cri.v1.runtime'.cni.bin_dirs = []
                plugins.'io.containerd.cri.v1.images' = {{use_local_image_pull = false, registry.config_path = '{before}'}}"
            ).parse().unwrap();
            let mut config = dump.clone();
            add_hosts_dir(&mut config, &dump, |path| path != "/missing");
            assert_eq!(directories(&config), after);
            assert!(reads_hosts_dir(&config) && !reads_hosts_dir(&dump), "{config}");
        }
    }
}
