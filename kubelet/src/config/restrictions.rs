//! Invalid values of the keys that restrict access. Earlier releases started with them, so the kubelet still does, but
//! with the key's strictest value.

use serde_json::{Map, Value, json};

/// The IANA numbers of the supported key exchange groups.
const P256: u16 = 23;
const P384: u16 = 24;
const X25519: u16 = 29;

struct Restriction {
    expected: &'static str,
    is_valid: bool,
    fallback: Value,
}

fn restriction(key: &str, value: &Value) -> Option<Restriction> {
    let is_tls_option = |version, suites: &[String]| mutual_tls::TlsOptions::new(version, suites).is_ok();
    Some(match key {
        "enableDebuggingHandlers" | "enableServer" | "failCgroupV1" | "failSwapOn" => Restriction {
            expected: "true or false",
            is_valid: value.is_boolean(),
            fallback: key.starts_with("fail").into(),
        },
        "imagePullCredentialsVerificationPolicy" => Restriction {
            expected: "NeverVerify, NeverVerifyPreloadedImages, NeverVerifyAllowlistedImages or AlwaysVerify",
            is_valid: matches!(
                value.as_str(),
                Some(
                    "" | "NeverVerify" | "NeverVerifyPreloadedImages" | "NeverVerifyAllowlistedImages" | "AlwaysVerify"
                )
            ),
            fallback: "AlwaysVerify".into(),
        },
        // It limits load and not access, and its strictest value would keep pods from starting.
        "podsPerCore" => Restriction {
            expected: "a number that is not negative",
            is_valid: value.as_i64().is_some_and(|count| count >= 0),
            fallback: 0.into(),
        },
        "tlsCipherSuites" => Restriction {
            expected: "a list of IANA cipher suite names",
            is_valid: serde_json::from_value::<Vec<String>>(value.clone())
                .is_ok_and(|suites| is_tls_option(None, &suites)),
            // This leaves none for TLS 1.2.
            fallback: json!(["TLS_AES_256_GCM_SHA384"]),
        },
        "tlsCurvePreferences" => Restriction {
            expected: "a list of IANA group numbers that includes 23, 24 or 29",
            is_valid: serde_json::from_value::<Vec<u16>>(value.clone()).is_ok_and(|groups| {
                groups.is_empty() || [P256, P384, X25519].iter().any(|group| groups.contains(group))
            }),
            fallback: json!([P384]),
        },
        "tlsMinVersion" => Restriction {
            expected: "VersionTLS12 or VersionTLS13",
            is_valid: value.is_string() && is_tls_option(value.as_str(), &[]),
            fallback: "VersionTLS13".into(),
        },
        _ => return None,
    })
}

/// Replaces the invalid values, and returns a message for each.
pub(super) fn replace_invalid(document: &mut Map<String, Value>) -> Vec<String> {
    let mut errors = Vec::new();
    for (key, value) in document {
        if let Some(Restriction {
            expected,
            is_valid: false,
            fallback,
        }) = restriction(key, value)
        {
            errors.push(format!("{key}: expected {expected}, found {value}; using {fallback}"));
            *value = fallback;
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::KubeletConfiguration;

    #[test]
    fn invalid_restriction_takes_its_strictest_value() {
        for (key, configured, expected) in [
            ("enableDebuggingHandlers", json!("flase"), json!(false)),
            ("enableDebuggingHandlers", json!(true), json!(true)),
            ("enableServer", json!(0), json!(false)),
            ("failSwapOn", json!("ture"), json!(true)),
            (
                "imagePullCredentialsVerificationPolicy",
                json!("AlwaysVerfy"),
                json!("AlwaysVerify"),
            ),
            ("tlsMinVersion", json!("TLS1.2"), json!("VersionTLS13")),
            ("tlsMinVersion", json!(""), json!("")),
            ("tlsCipherSuites", json!(["AES"]), json!(["TLS_AES_256_GCM_SHA384"])),
            ("tlsCurvePreferences", json!([4588]), json!([24])),
            ("tlsCurvePreferences", json!([4588, 29]), json!([4588, 29])),
        ] {
            let document = Map::from_iter([(key.to_owned(), configured.clone())]);
            let (file, problems) = KubeletConfiguration::from_document(document, "kubelet.yaml".as_ref()).unwrap();
            assert_eq!(file.to_configz()[key], expected, "{key}");
            assert_eq!(problems.invalid.len(), usize::from(configured != expected), "{key}");
        }
    }
}
