//! The image patterns of `matchImages` and of a provider's response. Pure.

use kubelet_base::runtime::pull_records::repository;

/// Whether the hosts have equally many labels and each matches, the ports are equal, and the image's path starts with
/// the pattern's.
pub(super) fn matches(pattern: &str, image: &str) -> bool {
    let image = repository(image);
    matches_registry(pattern, &image) && split(&image).2.starts_with(split(pattern).2)
}

/// Like [`matches`], without the paths. The image's name includes its registry.
pub(crate) fn matches_registry(pattern: &str, image: &str) -> bool {
    let ((pattern_host, pattern_port, _), (host, port, _)) = (split(pattern), split(image));
    let labels = pattern_host.split('.').zip(host.split('.'));
    pattern_host.split('.').count() == host.split('.').count()
        && labels.into_iter().all(|(glob, label)| matches_glob(glob, label))
        && pattern_port == port
}

/// Host, port and path.
pub(crate) fn split(text: &str) -> (&str, &str, &str) {
    let text = text.trim_start_matches("https://").trim_start_matches("http://");
    let (authority, path) = text.split_once('/').unwrap_or((text, ""));
    let (host, port) = authority.rsplit_once(':').unwrap_or((authority, ""));
    // A provider may answer with the whole image name.
    let path = path.split([':', '@']).next().unwrap_or_default();
    (if host == "index.docker.io" { "docker.io" } else { host }, port, path)
}

/// Does not backtrack, because tenants write the patterns in pull Secrets.
fn matches_glob(glob: &str, text: &str) -> bool {
    let Some((start, glob)) = glob.split_once('*') else {
        return glob == text;
    };
    let (middle, end) = glob.rsplit_once('*').unwrap_or(("", glob));
    let text = text.strip_prefix(start).and_then(|text| text.strip_suffix(end));
    text.and_then(|text| {
        middle
            .split('*')
            .try_fold(text, |rest, part| Some(rest.split_once(part)?.1))
    })
    .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_stay_within_a_label_and_ports_must_be_equal() {
        for (pattern, image, expected) in [
            ("*.dkr.ecr.*.amazonaws.com", "1.dkr.ecr.eu-1.amazonaws.com/app:1", true),
            ("app*.example.com", "app1.example.com/a", true),
            ("a*b*b.example.com", "abb.example.com/a", true),
            ("a*b*b.example.com", "ab.example.com/a", false),
            ("*.example.com", "a.b.example.com/a", false),
            ("*.example.com", "example.com/a", false),
            ("example.com", "example.com.evil.test/a", false),
            ("example.com", "example.com:5000/a", false),
            ("example.com:5000/team", "example.com:5000/team/a@sha256:00", true),
            ("example.com/team", "example.com/other/a", false),
            ("https://example.com/a:1", "example.com/a:1", true),
            ("docker.io/library", "busybox", true),
        ] {
            assert_eq!(matches(pattern, image), expected, "{pattern} {image}");
        }
    }
}
