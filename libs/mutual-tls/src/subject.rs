//! The user and groups in the subject of a certificate or CSR, in any ASN.1 string encoding. All authorization
//! decisions must read them here: a group that one component overlooks and another sees would be a privilege
//! escalation. Source: Go's `crypto/x509` and `crypto/x509/pkix`.

use x509_parser::asn1_rs::Tag;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use super::CertificateIdentity;

impl CertificateIdentity {
    /// Reads a subject. As upstream, the last common name wins; without one the user is empty.
    ///
    /// `None` if any name cannot be decoded, because it may be significant.
    pub fn from_subject(subject: &X509Name<'_>) -> Option<Self> {
        let users: Vec<String> = subject.iter_common_name().map(attribute_text).collect::<Option<_>>()?;
        Some(Self {
            user: users.into_iter().next_back().unwrap_or_default(),
            groups: subject.iter_organization().map(attribute_text).collect::<Option<_>>()?,
        })
    }
}

fn attribute_text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    decode(value.tag(), value.data)
}

fn decode(tag: Tag, bytes: &[u8]) -> Option<String> {
    match tag {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString => {
            String::from_utf8(bytes.to_vec()).ok()
        }
        // Treated as Latin-1, as is customary.
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (units, rest) = bytes.as_chunks::<2>();
            // No surrogates: one unit is one character.
            let text: String = units
                .iter()
                .map(|unit| char::from_u32(u16::from_be_bytes(*unit).into()))
                .collect::<Option<_>>()?;
            rest.is_empty()
                .then(|| text.strip_suffix('\0').unwrap_or(&text).to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::string::{BmpString, TeletexString};
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};

    use super::*;

    #[test]
    fn group_is_read_in_every_encoding() {
        let teletex = DnValue::TeletexString(TeletexString::try_from("masters").unwrap());
        let bmp = DnValue::BmpString(BmpString::try_from("mästers").unwrap());
        for (group, read) in [
            (DnValue::from("masters"), "masters"),
            (teletex, "masters"),
            (bmp, "mästers"),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::CommonName, "jane");
            params.distinguished_name.push(DnType::OrganizationName, group);
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let identity = CertificateIdentity::from_certificate(certificate.der()).unwrap();
            assert_eq!(
                (identity.user.as_str(), identity.groups),
                ("jane", vec![read.to_owned()])
            );
        }
    }

    #[test]
    fn strings_are_decoded_like_go() {
        for (tag, bytes, expected) in [
            (Tag::Utf8String, &b"a"[..], Some("a")),
            (Tag::Utf8String, b"\xff", None),
            (Tag::T61String, b"\xe9", Some("é")),
            (Tag::BmpString, b"\0a\0\0", Some("a")),
            (Tag::BmpString, b"\0a\0", None),
            (Tag::BmpString, b"\xd8\x3d\xde\x00", None),
            (Tag::UniversalString, b"\0\0\0a", None),
            (Tag::Integer, b"\x01", None),
        ] {
            assert_eq!(decode(tag, bytes).as_deref(), expected, "{tag} {bytes:?}");
        }
    }
}
