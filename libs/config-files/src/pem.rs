//! Tolerant PEM parsing of certificates and keys: UTF-16, byte order marks, YAML indentation, files joined with `cat`
//! without a newline, and the labels of older tools. Either the content is read, or the error says how to fix the file.

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use yasna::models::ObjectIdentifier;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
/// OpenSSL's other labels for certificates. A trusted certificate is followed by its trust settings.
const ALTERNATIVE_LABELS: [&str; 2] = ["TRUSTED CERTIFICATE-----", "X509 CERTIFICATE-----"];
const CERTIFICATE_LABEL: &str = "CERTIFICATE-----";

const RSA_ENCRYPTION: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const EC_PUBLIC_KEY: &[u64] = &[1, 2, 840, 10045, 2, 1];
const P256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];

/// Normalizes PEM: one marker per line, no indentation, and standard labels.
///
/// # Errors
///
/// If the file is binary, with how to convert it.
pub(crate) fn normalize(bytes: &[u8]) -> Result<String, String> {
    if let Some(error) = binary_format_error(bytes) {
        return Err(error.to_owned());
    }
    // Comments may be in any encoding.
    let text = crate::text::decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes));
    let mut clean = String::with_capacity(text.len());
    for line in text.lines().map(str::trim) {
        let (first, second) = match line.rfind(BEGIN) {
            Some(at) if at > 0 => line.split_at(at),
            _ => (line, ""),
        };
        for marker in [first, second].into_iter().filter(|part| !part.is_empty()) {
            let is_marker = marker.starts_with(BEGIN) || marker.starts_with(END);
            match ALTERNATIVE_LABELS.iter().find_map(|name| marker.strip_suffix(name)) {
                Some(head) if is_marker => clean.extend([head, CERTIFICATE_LABEL]),
                _ => clean.push_str(marker),
            }
            clean.push('\n');
        }
    }
    Ok(clean)
}

/// All certificates, in order.
///
/// # Errors
///
/// If there are none, or one is invalid: a bundle that silently lacked a CA would lock users out.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = normalize(bytes)?;
    let begin_lines = text
        .lines()
        .filter(|line| *line == "-----BEGIN CERTIFICATE-----")
        .count();
    let mut all = Vec::with_capacity(begin_lines);
    for found in CertificateDer::pem_slice_iter(text.as_bytes()) {
        let number = all.len() + 1;
        let certificate = found.map_err(|error| format!("certificate {number} of {begin_lines}: {error}"))?;
        let length = first_element_len(&certificate)
            .ok_or_else(|| format!("certificate {number} of {begin_lines}: the data is not a valid certificate"))?;
        all.push(CertificateDer::from(certificate[..length].to_vec()));
    }
    match all.len() {
        0 if text.contains("PRIVATE KEY-----") => Err("expected a PEM certificate, found a key".to_owned()),
        0 => Err("expected a PEM certificate, found none".to_owned()),
        found if found < begin_lines => Err(format!("certificate {} of {begin_lines} has no END line", found + 1)),
        _ => Ok(all),
    }
}

/// The private key.
///
/// # Errors
///
/// If there is none, or it is encrypted.
pub fn key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = normalize(bytes)?;
    if text.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(
            "the key is encrypted, which is not supported; decrypt it with `openssl pkey -in KEY -out PLAIN`"
                .to_owned(),
        );
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| match text.contains(CERTIFICATE_LABEL) {
        true => "expected a PEM private key, found a certificate".to_owned(),
        false => "expected a PEM private key, found none".to_owned(),
    })
}

/// The key as PKCS #8 DER, which is the only format that ring and rcgen read for every algorithm. kubeadm and OpenSSL
/// write PKCS #1 and SEC 1. A SEC 1 key is taken to be on the curve P-256, so its reader refuses any other.
pub fn to_pkcs8(key: &PrivateKeyDer<'_>) -> Vec<u8> {
    match key {
        PrivateKeyDer::Pkcs1(_) => wrap_pkcs8(RSA_ENCRYPTION, None, key.secret_der()),
        PrivateKeyDer::Sec1(_) => wrap_pkcs8(EC_PUBLIC_KEY, Some(P256), key.secret_der()),
        _ => key.secret_der().to_vec(),
    }
}

/// Wraps a key in version 1 of PKCS #8. `algorithm` and `curve` are object identifiers.
pub fn wrap_pkcs8(algorithm: &[u64], curve: Option<&[u64]>, key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_u8(0);
            fields.next().write_sequence(|identifier| {
                identifier.next().write_oid(&ObjectIdentifier::from_slice(algorithm));
                match curve {
                    Some(curve) => identifier.next().write_oid(&ObjectIdentifier::from_slice(curve)),
                    // RFC 8017 requires a null parameter for RSA, and RFC 8410 forbids one for Ed25519.
                    None if algorithm == RSA_ENCRYPTION => identifier.next().write_null(),
                    None => {}
                }
            });
            fields.next().write_bytes(key);
        });
    })
}

/// The error message for a file in a binary format.
fn binary_format_error(bytes: &[u8]) -> Option<&'static str> {
    // An ASN.1 sequence; in PKCS#12 its first element is the version, 3.
    let [0x30, length, rest @ ..] = bytes else { return None };
    if *length < 0x80 {
        // Text that starts with `0`; no real certificate or key is this short.
        return None;
    }
    let inside = rest.get(usize::from(length & 0x7f)..).unwrap_or_default();
    Some(match inside {
        [0x02, 0x01, 0x03, ..] => {
            "the file is PKCS#12, not PEM; convert it with `openssl pkcs12 -in FILE -nodes -out PEM`"
        }
        [0x02, ..] => "the file is a DER key, not PEM; convert it with `openssl pkey -inform der -in FILE -out PEM`",
        _ => "the file is DER, not PEM; convert it with `openssl x509 -inform der -in FILE -out PEM`",
    })
}

/// The length of the first DER sequence, including its header.
fn first_element_len(der: &[u8]) -> Option<usize> {
    let [0x30, length, rest @ ..] = der else { return None };
    let (header, length) = match length {
        0..=0x7f => (2, usize::from(*length)),
        0x81..=0x84 => {
            let bytes = rest.get(..usize::from(length & 0x7f))?;
            let length = bytes.iter().fold(0_usize, |all, byte| (all << 8) | usize::from(*byte));
            (2 + bytes.len(), length)
        }
        _ => return None,
    };
    let end = header.checked_add(length)?;
    (end <= der.len()).then_some(end)
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn pem(name: &str, der: &[u8]) -> String {
        format!("{BEGIN}{name}-----\n{}\n{END}{name}-----\n", STANDARD.encode(der))
    }

    /// Sequences of different lengths; their content is not validated here.
    fn sequence(fill: u8) -> Vec<u8> {
        let mut der = vec![0x30, 0x81, 200];
        der.resize(203, fill);
        der
    }

    #[test]
    fn bundle_is_parsed_in_any_saved_form() {
        let (one, two) = (sequence(1), sequence(2));
        let both = pem("CERTIFICATE", &one) + &pem("CERTIFICATE", &two);
        let utf16: Vec<u8> = std::iter::once(0xfeff)
            .chain(both.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect();
        let trusted = [&two[..], &[0x30, 0x02, 0x05, 0x00]].concat();
        for (how, bytes) in [
            ("clean", both.clone().into_bytes()),
            ("marked", format!("\u{feff}{both}").into_bytes()),
            ("UTF-16", utf16),
            ("line ends", both.replace('\n', "\r\n").into_bytes()),
            ("joined", both.replace("-----\n-----", "----------").into_bytes()),
            ("indented", both.replace('\n', "\n    ").into_bytes()),
            ("commented", [b"# B\xfcro\n", both.as_bytes()].concat()),
            ("old name", both.replace("CERTIFICATE", "X509 CERTIFICATE").into_bytes()),
            (
                "trusted",
                (pem("CERTIFICATE", &one) + &pem("TRUSTED CERTIFICATE", &trusted)).into_bytes(),
            ),
        ] {
            let found = certificates(&bytes).unwrap_or_else(|error| panic!("{how}: {error}"));
            assert_eq!(
                found.iter().map(|c| c.to_vec()).collect::<Vec<_>>(),
                [one.clone(), two.clone()],
                "{how}"
            );
        }
    }

    #[test]
    fn errors_say_how_to_fix_the_file() {
        let good = pem("CERTIFICATE", &sequence(1));
        let cut = good.clone() + &good[..60];
        for (bytes, expected) in [
            (cut.as_bytes(), "certificate 2 of 2"),
            (&[0x30, 0x82, 1, 1, 0x30, 0x82][..], "openssl x509 -inform der"),
            (&[0x30, 0x82, 1, 1, 2, 1, 3, 0x30], "openssl pkcs12"),
            (pem("PRIVATE KEY", &[1]).as_bytes(), "found a key"),
            (b"", "found none"),
        ] {
            let error = certificates(bytes).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
        for (text, expected) in [
            (pem("ENCRYPTED PRIVATE KEY", &[1]), "the key is encrypted"),
            (good, "found a certificate"),
            (String::new(), "found none"),
        ] {
            let error = key(text.as_bytes()).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
