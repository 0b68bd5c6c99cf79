//! The system's CA certificates, in the distribution paths that Go's `crypto/x509` uses.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// The first that exists is used.
const CA_BUNDLE_FILES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",                // Debian, Ubuntu, Gentoo, Arch
    "/etc/pki/tls/certs/ca-bundle.crt",                  // Fedora, RHEL
    "/etc/ssl/ca-bundle.pem",                            // SUSE
    "/etc/pki/tls/cacert.pem",                           // OpenELEC
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", // RHEL since 7
    "/etc/ssl/cert.pem",                                 // Alpine
];
/// Every file in these is used.
const CA_DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

#[derive(Debug, PartialEq, Eq)]
struct CaSearchPaths {
    files: Vec<PathBuf>,
    directories: Vec<PathBuf>,
}

impl CaSearchPaths {
    /// `SSL_CERT_FILE` and `SSL_CERT_DIR` replace the defaults. If a file is named, only it and explicitly named
    /// directories are trusted, whereas Go also reads the default directories.
    fn new(file: Option<OsString>, directories: Option<OsString>) -> Self {
        let (file, directories) = (
            file.filter(|file| !file.is_empty()),
            directories.filter(|directories| !directories.is_empty()),
        );
        let directories = match (&file, directories) {
            (_, Some(named)) => std::env::split_paths(&named).collect(),
            (Some(_), None) => Vec::new(),
            (None, None) => CA_DIRECTORIES.map(PathBuf::from).into(),
        };
        let files = file.map_or_else(|| CA_BUNDLE_FILES.map(PathBuf::from).into(), |file| vec![file.into()]);
        Self { files, directories }
    }

    /// The certificates, without duplicates.
    fn read(&self) -> Vec<CertificateDer<'static>> {
        let first = self.files.iter().find_map(|file| std::fs::read(file).ok());
        let others = self
            .directories
            .iter()
            .flat_map(|directory| certificate_files(directory));
        let texts = first
            .into_iter()
            .chain(others.filter_map(|file| std::fs::read(file).ok()));
        let mut seen = HashSet::new();
        let mut all = Vec::new();
        for pem in texts {
            for certificate in CertificateDer::pem_slice_iter(&pem).filter_map(Result::ok) {
                if seen.insert(certificate.clone()) {
                    all.push(certificate);
                }
            }
        }
        all
    }
}

/// Skips symlinks within the directory, which are aliases of the same certificates.
fn certificate_files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .filter_map(Result::ok);
    let is_name = |path: &Path| std::fs::read_link(path).is_ok_and(|target| target.components().count() == 1);
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.is_file() && !is_name(path))
        .collect();
    files.sort();
    files
}

/// The system's CA certificates, read once.
pub fn ca_certificates() -> &'static [CertificateDer<'static>] {
    static SYSTEM: OnceLock<Vec<CertificateDer<'static>>> = OnceLock::new();
    SYSTEM.get_or_init(|| {
        let search_paths = CaSearchPaths::new(std::env::var_os("SSL_CERT_FILE"), std::env::var_os("SSL_CERT_DIR"));
        let found = search_paths.read();
        if found.is_empty() {
            tracing::warn!(
                files = ?search_paths.files,
                directories = ?search_paths.directories,
                "no system CA certificates found, so servers without an explicit CA bundle are not trusted; install ca-certificates or set SSL_CERT_FILE, then restart"
            );
        }
        found
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn certificate() -> (String, CertificateDer<'static>) {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::default().self_signed(&key).unwrap();
        (certificate.pem(), certificate.der().clone())
    }

    #[test]
    fn ca_certificates_are_found_in_all_distribution_paths() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("certs");
        std::fs::create_dir(&directory).unwrap();
        let [(a, a_der), (b, b_der), (c, c_der)] = [certificate(), certificate(), certificate()];
        let search_paths = CaSearchPaths {
            files: ["debian", "fedora", "suse"].map(|name| dir.path().join(name)).into(),
            directories: vec![dir.path().join("none"), directory.clone()],
        };
        assert_eq!(search_paths.read(), []);
        std::fs::write(&search_paths.files[2], "ignored").unwrap();
        std::fs::write(&search_paths.files[1], format!("# a and b\n{a}{b}")).unwrap();
        std::fs::write(directory.join("b.pem"), b).unwrap();
        std::fs::write(directory.join("c.pem"), c).unwrap();
        std::os::unix::fs::symlink("c.pem", directory.join("1234.0")).unwrap();
        assert_eq!(search_paths.read(), [a_der, b_der, c_der]);
    }

    #[test]
    fn environment_variables_override_the_default_paths() {
        let search_paths = |file: &str, directories: &str| {
            let search_paths = CaSearchPaths::new(Some(file.into()), Some(directories.into()));
            let texts = |paths: &[PathBuf]| paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>();
            (texts(&search_paths.files), texts(&search_paths.directories))
        };
        let defaults = search_paths("", "");
        assert_eq!(
            (&defaults.0[..], &defaults.1[..]),
            (
                &CA_BUNDLE_FILES.map(str::to_owned)[..],
                &CA_DIRECTORIES.map(str::to_owned)[..]
            )
        );
        assert_eq!(search_paths("/a.pem", ""), (vec!["/a.pem".to_owned()], Vec::new()));
        assert_eq!(
            search_paths("", "/b:/c"),
            (defaults.0, vec!["/b".to_owned(), "/c".to_owned()])
        );
    }
}
