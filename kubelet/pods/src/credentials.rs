//! Registry credentials from a pod's imagePullSecrets.

use crate::credential_providers::pattern;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kubelet_base::runtime::images;
use proto::cri;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::path::Path;

/// Credentials for `image` in a docker configuration (`.dockerconfigjson` or the older `.dockercfg`); the longest match of a registry path first.
pub(crate) fn for_image(image: &str, docker_config: &[u8]) -> Vec<cri::AuthConfig> {
    // No valid reference is this long, and it would be parsed for each entry.
    if image.len() > 1024 {
        return Vec::new();
    }
    let mut entries = fields(docker_config);
    if let Some(auths) = entries.remove("auths") {
        entries = fields(auths.get().as_bytes());
    }
    let registry = images::registry(image);
    let full = if image.starts_with(registry) {
        image.to_owned()
    } else {
        format!("{registry}/{image}")
    };
    let mut found = Vec::new();
    for (key, entry) in &entries {
        let (host, _, path) = pattern::split(key);
        let path = Path::new(path);
        // `docker login` may record the registry's API path.
        let short = path
            .strip_prefix("v1")
            .or_else(|_| path.strip_prefix("v2"))
            .unwrap_or(path);
        let repository = Path::new(pattern::split(&full).2);
        let bare = path
            .parent()
            .filter(|_| path.ends_with("v1") || path.ends_with("v2"))
            .unwrap_or(path);
        if pattern::matches_registry(key, &full) && [short, bare].iter().any(|it| repository.starts_with(it)) {
            found.extend(parse_auth(entry).map(|auth| ((short.iter().count(), !host.contains('*')), auth)));
        }
    }
    found.sort_by_key(|(rank, _)| std::cmp::Reverse(*rank));
    found.into_iter().map(|(_, auth)| auth).collect()
}

/// One level of a JSON object. The whole tree could take a hundred times the size of its text.
fn fields(json: &[u8]) -> BTreeMap<String, &RawValue> {
    serde_json::from_slice(json).unwrap_or_default()
}

fn parse_auth(entry: &RawValue) -> Option<cri::AuthConfig> {
    let entry = fields(entry.get().as_bytes());
    // No server address is set: containerd compares it with the registry in its own format, and ignores the
    // credentials on a mismatch.
    let text = |key: &str| serde_json::from_str::<String>(entry.get(key)?.get()).ok();
    let (username, password) = match (text("username"), text("password"), text("auth")) {
        (Some(username), Some(password), _) => (username, password),
        (_, _, Some(auth)) => {
            let decoded = String::from_utf8(STANDARD.decode(auth.trim()).ok()?).ok()?;
            let (username, password) = decoded.split_once(':')?;
            (username.to_owned(), password.to_owned())
        }
        _ => return None,
    };
    Some(cri::AuthConfig {
        username,
        password,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_matching_path_comes_first() {
        let config = br#"{"auths":{"reg.io":{"username":"a","password":"1"},"https://reg.io/team":{"auth":"YjoyOjM="},"*.corp.io":{"username":"c","password":"3"}}}"#;
        let names =
            |image: &str| -> Vec<String> { for_image(image, config).into_iter().map(|auth| auth.username).collect() };
        assert_eq!(names("reg.io/team/app:1"), ["b", "a"]);
        assert_eq!(names("reg.io/teammate/app"), ["a"]);
        assert_eq!(names("x.corp.io/app"), ["c"]);
        assert!(names("x.y.corp.io/app").is_empty());
        assert!(names("busybox").is_empty());
        assert!(for_image("a", b"rubbish").is_empty());
        let old = br#"{"127.0.0.1:5000":{"username":"a","password":"1","email":"x"}}"#;
        let found = for_image("127.0.0.1:5000/app:1", old);
        assert_eq!(found.len(), 1, "the form of .dockercfg");
        assert!(found.iter().all(|auth| auth.server_address.is_empty()));
    }

    #[test]
    fn keys_may_have_globs_and_an_api_path() {
        let image = "eu.corp.test/team/app:1";
        for (key, image, expected) in [
            ("*.corp.test/team", image, true),
            ("eu.*.test", image, true),
            ("e*.corp.test", image, true),
            ("https://eu.corp.test/v2/team", image, true),
            ("eu.corp.test/team/v2/", image, true),
            ("eu.corp.test/team/app", image, true),
            ("https://index.docker.io/v1/", "busybox", true),
            ("*.corp.test/other", image, false),
            ("eu.corp.test:5000", image, false),
            ("*.test", image, false),
        ] {
            let config = serde_json::json!({"auths": {key: {"username": "a", "password": "1"}}}).to_string();
            assert_eq!(!for_image(image, config.as_bytes()).is_empty(), expected, "{key}");
        }
    }
}
