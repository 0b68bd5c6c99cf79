//! Resolves the target of a redirect.

use http::Uri;
use http::uri::Scheme;

/// The absolute URL for a `Location` header. `None` if it is invalid or not HTTPS.
pub(super) fn resolve(base: &Uri, location: &str) -> Option<Uri> {
    let scheme = base.scheme_str()?;
    let origin = format!("{scheme}://{}", base.authority()?);
    let url = if location.split(['/', '?', '#']).next()?.contains(':') {
        location.to_owned()
    } else if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{origin}{location}")
    } else if location.starts_with('?') {
        format!("{origin}{}{location}", base.path())
    } else {
        let (directory, _) = base.path().rsplit_once('/')?;
        format!("{origin}{directory}/{location}")
    };
    url.parse()
        .ok()
        .filter(|url: &Uri| url.scheme() == Some(&Scheme::HTTPS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_resolved_and_never_leave_https() {
        let base = Uri::from_static("https://a.test:8443/b/c?d");
        for (location, expected) in [
            ("https://e.test/f", Some("https://e.test/f")),
            ("//e.test/f", Some("https://e.test/f")),
            ("/f?g=h:i", Some("https://a.test:8443/f?g=h:i")),
            ("f", Some("https://a.test:8443/b/f")),
            ("?g", Some("https://a.test:8443/b/c?g")),
            ("http://a.test/f", None),
        ] {
            assert_eq!(resolve(&base, location).map(|url| url.to_string()).as_deref(), expected);
        }
    }
}
