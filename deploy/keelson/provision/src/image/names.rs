//! Normalizes image names as containerd stores them, and rewrites them in archives.

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

/// The annotation in which Docker and containerd store the name with registry and tag.
const FULL_NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The OCI annotation, holding either the whole name or only the tag.
const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";
const DEFAULT_REGISTRY: &str = "docker.io";

/// Normalizes a name: `web` becomes `docker.io/library/web:latest`.
///
/// # Errors
///
/// If it is not a valid image name.
pub fn normalize(name: &str) -> Result<String> {
    let (path, tag) = match name.rsplit_once(':') {
        // A colon before a slash introduces a port.
        Some((path, tag)) if !tag.contains('/') => (path, tag),
        _ => (name, "latest"),
    };
    let (registry, path) = match path.split_once('/') {
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (first, rest.to_owned()),
        Some(_) => (DEFAULT_REGISTRY, path.to_owned()),
        None => (DEFAULT_REGISTRY, format!("library/{path}")),
    };
    let is_lower = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-/".contains(c);
    let is_path = !path.is_empty() && path.chars().all(is_lower) && path.split('/').all(|part| !part.is_empty());
    let is_tag = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    ensure!(
        is_path && !tag.is_empty() && tag.chars().all(is_tag),
        "invalid image name {name:?}: expected a lowercase name such as shop/web:1.2"
    );
    Ok(format!("{registry}/{path}:{tag}"))
}

/// The short form of a normalized name, as written in a pod spec.
pub fn shorten(full: &str) -> &str {
    let rest = full.strip_prefix("docker.io/").unwrap_or(full);
    rest.strip_prefix("library/").unwrap_or(rest)
}

/// Normalizes the image names in an OCI `index.json`, or renames its only image to `wanted`. Returns the names.
///
/// # Errors
///
/// If an image has no name, or `wanted` is set and there are several images.
pub fn normalize_oci_index(index: &mut Value, wanted: Option<&str>) -> Result<Vec<String>> {
    let Some(manifests) = index.get_mut("manifests").and_then(Value::as_array_mut) else {
        bail!("index.json lists no images");
    };
    ensure!(
        wanted.is_none() || manifests.len() == 1,
        "the archive contains {} images, but --name can only be used with a single image",
        manifests.len()
    );
    let mut names = Vec::new();
    for manifest in manifests {
        let annotation = |key: &str| manifest["annotations"][key].as_str().map(str::to_owned);
        let reference = annotation(REF_NAME_ANNOTATION).filter(|name| name.contains(['/', ':']));
        let Some(name) = wanted
            .map(str::to_owned)
            .or_else(|| annotation(FULL_NAME_ANNOTATION))
            .or(reference)
        else {
            bail!("the archive contains an unnamed image; name it with --name, for example --name shop/web:1");
        };
        let name = normalize(&name)?;
        if !manifest["annotations"].is_object() {
            manifest["annotations"] = json!({});
        }
        manifest["annotations"][FULL_NAME_ANNOTATION] = json!(name);
        names.push(name);
    }
    Ok(names)
}

/// Like [`normalize_oci_index`], for the `manifest.json` of `docker save`.
///
/// # Errors
///
/// As [`normalize_oci_index`].
pub fn normalize_docker_manifest(manifests: &mut Value, wanted: Option<&str>) -> Result<Vec<String>> {
    let Some(images) = manifests.as_array_mut() else {
        bail!("manifest.json lists no images");
    };
    ensure!(
        wanted.is_none() || images.len() == 1,
        "the archive contains {} images, but --name can only be used with a single image",
        images.len()
    );
    let mut all = Vec::new();
    for image in images {
        if let Some(name) = wanted {
            image["RepoTags"] = json!([name]);
        }
        let tags = image["RepoTags"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let names: Vec<String> = tags.map(normalize).collect::<Result<_>>()?;
        ensure!(
            !names.is_empty(),
            "the archive contains an unnamed image; name it with --name, for example --name shop/web:1"
        );
        image["RepoTags"] = json!(names);
        all.extend(names);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized_like_the_kubelet_does() {
        for (name, expected, in_a_pod) in [
            ("web", "docker.io/library/web:latest", "web:latest"),
            ("web:1", "docker.io/library/web:1", "web:1"),
            ("shop/web:1", "docker.io/shop/web:1", "shop/web:1"),
            ("localhost/web", "localhost/web:latest", "localhost/web:latest"),
            (
                "registry:5000/web",
                "registry:5000/web:latest",
                "registry:5000/web:latest",
            ),
            ("ghcr.io/a/b/c:v1.2-X", "ghcr.io/a/b/c:v1.2-X", "ghcr.io/a/b/c:v1.2-X"),
        ] {
            let found = normalize(name).expect("a name");
            assert_eq!((found.as_str(), shorten(&found)), (expected, in_a_pod));
            assert_eq!(normalize(&found).expect("the same"), expected);
        }
        for wrong in ["", "Web", "web:", "a//b", "web image", ":1", "a/"] {
            assert!(normalize(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn image_names_are_fully_qualified() {
        let index = |annotations: Value| json!({"manifests": [{"digest": "sha256:1", "annotations": annotations}]});
        let found = |annotations, wanted| {
            let mut index = index(annotations);
            let names = normalize_oci_index(&mut index, wanted).map_err(|error| error.to_string())?;
            assert_eq!(index["manifests"][0]["annotations"][FULL_NAME_ANNOTATION], names[0]);
            Ok::<_, String>(names[0].clone())
        };
        assert_eq!(
            found(
                json!({FULL_NAME_ANNOTATION: "docker.io/library/a:1", REF_NAME_ANNOTATION: "1"}),
                None
            )
            .unwrap(),
            "docker.io/library/a:1"
        );
        assert_eq!(
            found(json!({REF_NAME_ANNOTATION: "localhost/a:1"}), None).unwrap(),
            "localhost/a:1"
        );
        assert_eq!(
            found(json!({REF_NAME_ANNOTATION: "latest"}), Some("b")).unwrap(),
            "docker.io/library/b:latest"
        );
        assert_eq!(found(Value::Null, Some("b:2")).unwrap(), "docker.io/library/b:2");
        assert!(
            found(json!({REF_NAME_ANNOTATION: "latest"}), None)
                .unwrap_err()
                .contains("--name")
        );

        let mut saved = json!([{"RepoTags": ["a:1", "b/c:2"]}]);
        assert_eq!(
            normalize_docker_manifest(&mut saved, None).unwrap(),
            ["docker.io/library/a:1", "docker.io/b/c:2"]
        );
        assert!(normalize_docker_manifest(&mut json!([{"RepoTags": null}]), None).is_err());
        assert!(normalize_docker_manifest(&mut json!([{}, {}]), Some("a")).is_err());
    }
}
