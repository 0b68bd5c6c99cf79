use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use super::*;

const START: &str = "2030-01-01T00:00:00Z";

fn spec(key: &KeyPair) -> Value {
    let request = CertificateParams::default().serialize_request(key).unwrap();
    json!({"signerName": "example.com/a", "podName": "p", "podUID": "1", "serviceAccountName": "s", "serviceAccountUID": "2",
        "nodeName": "n", "nodeUID": "3", "maxExpirationSeconds": DAY, "stubPKCS10Request": BASE64.encode(request.der())})
}

fn with(base: &Value, changes: Value) -> Value {
    let mut changed = base.clone();
    for (name, value) in changes.as_object().unwrap() {
        changed[name] = value.clone();
    }
    changed
}

/// Asserts that there is no error if `expected` is empty, and otherwise one that ends with it.
fn assert_error(errors: &ErrorList, expected: &str) {
    match &errors[..] {
        [] => assert_eq!("", expected),
        [error] => assert!(!expected.is_empty() && error.to_string().ends_with(expected), "{error}"),
        several => panic!("{several:?}"),
    }
}

#[test]
fn spec_needs_a_signed_request_and_a_bounded_lifetime() {
    let valid = spec(&KeyPair::generate().unwrap());
    let mut forged = request_der(&valid);
    *forged.last_mut().unwrap() ^= 1;
    let of = |algorithm| spec(&KeyPair::generate_for(algorithm).unwrap());
    for (changes, expected) in [
        (json!({}), ""),
        (of(&rcgen::PKCS_ED25519), ""),
        (of(&rcgen::PKCS_ECDSA_P384_SHA384), ""),
        (json!({"maxExpirationSeconds": 91 * DAY}), ""),
        (json!({"maxExpirationSeconds": 91 * DAY + 1}), "[3600, 7862400]"),
        (json!({"maxExpirationSeconds": 3599}), "[3600, 7862400]"),
        (
            json!({"maxExpirationSeconds": DAY + 1, "signerName": "kubernetes.io/a"}),
            "[3600, 86400]",
        ),
        (json!({"podUID": ""}), "must not be empty"),
        (json!({"unverifiedUserAnnotations": {"Example.com/A": "b"}}), ""),
        (
            json!({"unverifiedUserAnnotations": {"a": "b"}}),
            "(such as \"acme.io/foo\")",
        ),
        (json!({"stubPKCS10Request": "eA=="}), "must be a valid PKCS#10 CSR"),
        (
            json!({"stubPKCS10Request": BASE64.encode(forged)}),
            "Invalid value: invalid signature",
        ),
    ] {
        let mut errors = ErrorList::new();
        validate_spec(&FieldCursor::root("spec", &with(&valid, changes)), &mut errors);
        assert_error(&errors, expected);
    }
}

#[test]
fn status_is_set_once_and_matches_the_certificate() {
    let key = KeyPair::generate().unwrap();
    let certificate = |key: &KeyPair, name: &str, days: u8| {
        let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
        (parameters.not_before, parameters.not_after) = (date_time_ymd(2030, 1, 1), date_time_ymd(2030, 1, 1 + days));
        parameters.self_signed(key).unwrap().pem()
    };
    let ended = |kind: &str| json!({"conditions": [{"type": kind, "status": "True", "reason": "R", "lastTransitionTime": START}]});
    let times = json!({"certificateChain": certificate(&key, "a", 1), "notBefore": START,
        "beginRefreshAt": "2030-01-01T12:00:00Z", "notAfter": "2030-01-02T00:00:00Z"});
    let issued = with(&ended("Issued"), times.clone());
    let check = |old: &Value, new: Value, now: &str, expected: &str| {
        let (old, mut errors) = (json!({"spec": spec(&key), "status": old}), ErrorList::new());
        let new = json!({"status": new});
        status::validate(&FieldCursor::root("", &new), &old, now.parse().unwrap(), &mut errors);
        assert_error(&errors, expected);
    };
    let chain = |chain: String| json!({"certificateChain": chain});
    for (changes, expected) in [
        (json!({}), ""),
        (chain(String::new()), "at least one certificate"),
        (
            chain(certificate(&KeyPair::generate().unwrap(), "a", 1)),
            "the requested public key",
        ),
        (chain(certificate(&key, "a..b", 1)), "should not contain '..'"),
        (
            chain(certificate(&key, "a", 1) + &key.serialize_pem()),
            "CERTIFICATE PEM blocks",
        ),
        (
            chain(certificate(&key, "a", 2)),
            "the NotAfter time encoded in the leaf certificate",
        ),
        (
            json!({"certificateChain": certificate(&key, "a", 0), "notAfter": START}),
            ">= 1 hour",
        ),
        (
            json!({"certificateChain": certificate(&key, "a", 2), "notAfter": "2030-01-03T00:00:00Z"}),
            "(86400)",
        ),
        (
            json!({"beginRefreshAt": "2030-01-01T00:09:59Z"}),
            "after status.notBefore",
        ),
        (
            json!({"beginRefreshAt": "2030-01-01T23:50:01Z"}),
            "before status.notAfter",
        ),
        (json!({"notAfter": null}), "consistent with the issued certificate"),
        (ended("Denied"), "when denying or failing the PodCertificateRequest"),
        (ended("Other"), "\"Issued\", \"Denied\", \"Failed\""),
    ] {
        check(&Value::Null, with(&issued, changes), START, expected);
    }
    let later = "2030-01-01T00:05:00Z";
    check(&Value::Null, issued.clone(), later, "current time");
    check(&issued, issued.clone(), later, "");
    check(&Value::Null, ended("Failed"), START, "");
    check(&Value::Null, times, START, "\"Issued\", \"Denied\", or \"Failed\"");
    check(&ended("Denied"), issued, START, "issued, denied, or failed");
}
