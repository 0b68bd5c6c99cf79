//! Each Kubernetes signer's requirements, and which requests are auto-approved. Source: `pkg/apis/certificates` and
//! `pkg/controller/certificates/signer`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::certificates::v1::CertificateSigningRequest;
use api::names::dns1123_subdomain;
use keelson_api::names::{
    AGENT_USER_PREFIX, AGENTS_GROUP, API_SERVERS_GROUP, CONTROL_PLANE_AGENTS_GROUP, GATEWAYS_GROUP,
};
use mutual_tls::CertificateIdentity;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::prelude::FromDer;

use super::issue::{AlternativeNames, Error, read_pem};

pub(crate) const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
pub(crate) const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
pub(crate) const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// No guarantees; for old clusters.
pub(crate) const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";
pub(super) const NODE_USER_PREFIX: &str = "system:node:";
const NODES_GROUP: &str = "system:nodes";
/// The user and the group of every kube-proxy.
const PROXY: (&str, &str) = ("system:kube-proxy", "system:node-proxier");
/// The user and the group of every keelson-gateway.
const GATEWAY: (&str, &str) = ("system:keelson-gateway", GATEWAYS_GROUP);
/// The user of a node's keelson-agent, up to the node name, and its group on workers.
const AGENT: (&str, &str) = (AGENT_USER_PREFIX, AGENTS_GROUP);
/// Groups that bypass RBAC or that every daemon trusts.
const ADMINISTRATORS: &str = "system:masters";

/// The parsed contents of a certificate request.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ParsedCsr {
    /// DER `Name`.
    pub subject: Vec<u8>,
    /// DER `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// The alternative names. Exactly the validated ones are signed.
    pub names: AlternativeNames,
    common_name: String,
    organizations: Vec<String>,
    /// Number of alternative names of unsupported types.
    other_names: usize,
}

impl ParsedCsr {
    /// Parses the PEM request and verifies its self-signature.
    ///
    /// # Errors
    /// If it is invalid.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, Error> {
        let der = read_pem(text, "CERTIFICATE REQUEST")?;
        let (_, request) = X509CertificationRequest::from_der(&der).map_err(|error| Error::Der(error.to_string()))?;
        csr_signature::verify(&request).map_err(|error| Error::Der(error.to_string()))?;
        let info = &request.certification_request_info;
        let unreadable = || Error::Der("a name in the subject cannot be read".into());
        let identity = CertificateIdentity::from_subject(&info.subject).ok_or_else(unreadable)?;
        let mut out = Self {
            subject: info.subject.as_raw().to_vec(),
            public_key: info.subject_pki.raw.to_vec(),
            common_name: identity.user,
            organizations: identity.groups,
            ..Self::default()
        };
        let mut seen = BTreeSet::new();
        for extension in extensions(&request) {
            if !seen.insert(extension.oid.to_id_string()) {
                return Err(Error::Der(
                    "certificate request contains duplicate requested extensions".into(),
                ));
            }
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    names.general_names.iter().try_for_each(|name| out.add_name(name))?;
                }
                ParsedExtension::ParseError { .. } => {
                    return Err(Error::Der(format!("the extension {} cannot be read", extension.oid)));
                }
                _ => {}
            }
        }
        Ok(out)
    }

    fn add_name(&mut self, name: &GeneralName<'_>) -> Result<(), Error> {
        match name {
            GeneralName::DNSName(name) => self.names.dns.push((*name).to_owned()),
            GeneralName::RFC822Name(name) => self.names.emails.push((*name).to_owned()),
            GeneralName::URI(name) => self.names.uris.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let ip = address(bytes).ok_or_else(|| Error::Der("an IP address has an invalid length".into()))?;
                self.names.ips.push(ip);
            }
            GeneralName::Invalid(..) => return Err(Error::Der("an alternative name cannot be read".into())),
            _ => self.other_names += 1,
        }
        Ok(())
    }

    fn has_names(&self) -> bool {
        self.names != AlternativeNames::default() || self.other_names > 0
    }

    #[cfg(test)]
    pub(super) fn serving(node: &str, dns_name: &str, address: IpAddr) -> Self {
        Self {
            common_name: format!("{NODE_USER_PREFIX}{node}"),
            names: AlternativeNames {
                dns: vec![dns_name.to_owned()],
                ips: vec![address],
                ..Default::default()
            },
            ..Self::default()
        }
    }

    /// The node that the subject names.
    pub(super) fn node(&self) -> Option<&str> {
        self.common_name.strip_prefix(NODE_USER_PREFIX)
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// All requested extensions, across all attributes.
fn extensions<'a>(request: &'a X509CertificationRequest<'a>) -> impl Iterator<Item = &'a X509Extension<'a>> {
    let attributes = request.certification_request_info.iter_attributes();
    let requests = attributes.filter_map(|attribute| match attribute.parsed_attribute() {
        ParsedCriAttribute::ExtensionRequest(wanted) => Some(wanted),
        _ => None,
    });
    requests.flat_map(|wanted| &wanted.extensions)
}

fn usages(request: &CertificateSigningRequest) -> BTreeSet<&str> {
    request.spec.usages.iter().flatten().map(String::as_str).collect()
}

fn usages_match(usages: &BTreeSet<&str>, auth: &'static str) -> bool {
    let plain = BTreeSet::from(["digital signature", auth]);
    *usages == plain || *usages == &plain | &BTreeSet::from(["key encipherment"])
}

/// Why the signer rejects the request, if it does.
pub(crate) fn rejection_reason(request: &CertificateSigningRequest, wanted: &ParsedCsr) -> Option<String> {
    let usages = usages(request);
    if let Some(group) = reserved_group(&request.spec.signer_name, wanted) {
        let signer = &request.spec.signer_name;
        return Some(format!("use of {signer} signer with {group} group is not allowed"));
    }
    let why = match request.spec.signer_name.as_str() {
        CLIENT_SIGNER => {
            let allowed = ["digital signature", "key encipherment", "client auth"];
            if let Some(usage) = usages.iter().find(|usage| !allowed.contains(usage)) {
                format!("invalid usage for client certificate: {usage}")
            } else if !usages.contains("client auth") {
                "missing required usage for client certificate: client auth".to_owned()
            } else {
                return None;
            }
        }
        KUBELET_CLIENT_SIGNER => check_kubelet_client(&usages, wanted)?.to_owned(),
        KUBELET_SERVING_SIGNER => check_kubelet_serving(&usages, wanted, is_self_request(request, wanted))?.to_owned(),
        _ => return None,
    };
    Some(why)
}

/// A group that the signer never grants, so that permission to approve cannot be escalated to API server or
/// administrator.
fn reserved_group<'a>(signer: &str, wanted: &'a ParsedCsr) -> Option<&'a str> {
    let is_reserved = |group: &&String| {
        [API_SERVERS_GROUP, CONTROL_PLANE_AGENTS_GROUP].contains(&group.as_str())
            || (signer == CLIENT_SIGNER && *group == ADMINISTRATORS)
    };
    wanted.organizations.iter().find(is_reserved).map(String::as_str)
}

/// Whether the requester is the node that the certificate is for.
fn is_self_request(request: &CertificateSigningRequest, wanted: &ParsedCsr) -> bool {
    let is_node = request.spec.groups.iter().flatten().any(|group| group == NODES_GROUP);
    is_node && request.spec.username.as_deref() == Some(wanted.common_name.as_str())
}

fn check_node_subject(wanted: &ParsedCsr) -> Option<&'static str> {
    if wanted.organizations != [NODES_GROUP] {
        return Some("subject organization is not system:nodes");
    }
    match wanted.node() {
        None => Some("subject common name does not begin with system:node:"),
        // Clients would match `*`, or names differing only in case, against other servers' names.
        Some(node) => (!dns1123_subdomain(node).is_empty()).then_some("subject common name is not a valid node name"),
    }
}

/// Validates a kubelet client request.
pub(crate) fn check_kubelet_client(usages: &BTreeSet<&str>, wanted: &ParsedCsr) -> Option<&'static str> {
    if let Some(why) = check_node_subject(wanted) {
        return Some(why);
    }
    if wanted.has_names() {
        return Some("DNS, IP, email and URI subjectAltNames are not allowed");
    }
    (!usages_match(usages, "client auth")).then_some(
        "usages did not match [digital signature, client auth] or [digital signature, key encipherment, client auth]",
    )
}

fn check_kubelet_serving(usages: &BTreeSet<&str>, wanted: &ParsedCsr, from_itself: bool) -> Option<&'static str> {
    if let Some(why) = check_node_subject(wanted) {
        return Some(why);
    }
    if wanted.names.dns.is_empty() && wanted.names.ips.is_empty() {
        return Some("at least one DNS or IP subjectAltName is required");
    }
    if wanted.other_names > 0 || !wanted.names.emails.is_empty() || !wanted.names.uris.is_empty() {
        return Some("email and URI subjectAltNames are not allowed");
    }
    if !usages_match(usages, "server auth") {
        return Some(
            "usages did not match [digital signature, server auth] or [digital signature, key encipherment, server auth]",
        );
    }
    (!from_itself).then_some("the requester is not the node that the certificate is for")
}

/// Whether this is a valid client request for exactly this user and group.
fn is_daemon_request((user, group): (&str, &str), usages: &BTreeSet<&str>, wanted: &ParsedCsr) -> bool {
    wanted.common_name == user
        && wanted.organizations == [group]
        && !wanted.has_names()
        && usages_match(usages, "client auth")
}

/// Whether a node requests the client certificate of its own agent.
fn is_own_agent_request(request: &CertificateSigningRequest, usages: &BTreeSet<&str>, wanted: &ParsedCsr) -> bool {
    let is_node = request.spec.groups.iter().flatten().any(|group| group == NODES_GROUP);
    let requester = request.spec.username.as_deref().unwrap_or_default();
    let Some(node) = requester.strip_prefix(NODE_USER_PREFIX).filter(|_| is_node) else {
        return false;
    };
    let (prefix, group) = AGENT;
    is_daemon_request((&format!("{prefix}{node}"), group), usages, wanted)
}

/// The permissions, any one of which auto-approves the request: for a new node's first certificate, a node's renewals,
/// and its kube-proxy, gateway and agent. Upstream has the first two.
pub(crate) fn approval_permissions(request: &CertificateSigningRequest, wanted: &ParsedCsr) -> &'static [&'static str] {
    let usages = usages(request);
    let is_own = request.spec.username.as_deref() == Some(wanted.common_name.as_str());
    match request.spec.signer_name.as_str() {
        KUBELET_CLIENT_SIGNER if check_kubelet_client(&usages, wanted).is_some() => &[],
        KUBELET_CLIENT_SIGNER if is_own => &["selfnodeclient", "nodeclient"],
        KUBELET_CLIENT_SIGNER => &["nodeclient"],
        KUBELET_SERVING_SIGNER
            if check_kubelet_serving(&usages, wanted, is_self_request(request, wanted)).is_none() =>
        {
            &["selfnodeserver"]
        }
        CLIENT_SIGNER if is_daemon_request(PROXY, &usages, wanted) => &["nodeproxy"],
        CLIENT_SIGNER if is_daemon_request(GATEWAY, &usages, wanted) => &["nodegateway"],
        CLIENT_SIGNER if is_own_agent_request(request, &usages, wanted) => &["nodeagent"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(signer: &str, usages: &[&str]) -> CertificateSigningRequest {
        let mut request = CertificateSigningRequest::default();
        request.spec.signer_name = signer.into();
        request.spec.usages = Some(usages.iter().map(|u| (*u).to_owned()).collect());
        request.spec.username = Some("system:node:n".into());
        request.spec.groups = Some(vec!["system:nodes".into()]);
        request
    }

    fn node() -> ParsedCsr {
        ParsedCsr {
            common_name: "system:node:n".into(),
            organizations: vec!["system:nodes".into()],
            ..ParsedCsr::default()
        }
    }

    #[test]
    fn groups_are_detected_in_every_encoding() {
        let mut params = rcgen::CertificateParams::default();
        let group = rcgen::string::BmpString::try_from("system:masters").unwrap();
        let group = rcgen::DnValue::BmpString(group);
        params.distinguished_name.push(rcgen::DnType::OrganizationName, group);
        let request = params.serialize_request(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let wanted = ParsedCsr::parse(request.pem().unwrap().as_bytes()).unwrap();
        assert_eq!(wanted.organizations, ["system:masters"]);
    }

    /// A request for a node's serving certificate with these extensions.
    fn with_extensions(extensions: &[(&[u64], Vec<u8>)]) -> Result<ParsedCsr, Error> {
        let mut params = rcgen::CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "system:node:n");
        for (id, value) in extensions {
            let extension = rcgen::CustomExtension::from_oid_content(id, value.clone());
            params.custom_extensions.push(extension);
        }
        let request = params.serialize_request(&rcgen::KeyPair::generate().unwrap()).unwrap();
        ParsedCsr::parse(request.pem().unwrap().as_bytes())
    }

    #[test]
    fn only_validated_names_are_signed() {
        const NAMES: &[u64] = &[2, 5, 29, 17];
        let names = |dns: &str| {
            let names = AlternativeNames {
                dns: vec![dns.into()],
                ..Default::default()
            };
            names.to_der().unwrap()
        };
        let valid = with_extensions(&[(NAMES, names("n"))]).unwrap();
        assert_eq!(valid.names.dns, ["n"]);
        let twice = with_extensions(&[(NAMES, names("kubernetes.default.svc")), (NAMES, names("n"))]);
        assert!(
            twice
                .unwrap_err()
                .to_string()
                .contains("duplicate requested extensions")
        );
        // A non-UTF-8 DNS name after a valid one.
        let mut broken = names("kubernetes.default.svc");
        broken.extend([0x82, 1, 0xff]);
        broken[1] += 3;
        assert!(with_extensions(&[(NAMES, broken)]).is_err());
        assert!(with_extensions(&[(NAMES, vec![4, 1, 0])]).is_err());
    }

    fn named() -> ParsedCsr {
        ParsedCsr {
            names: AlternativeNames {
                dns: vec!["n".into()],
                ..Default::default()
            },
            ..node()
        }
    }

    #[test]
    fn each_signer_enforces_its_rules() {
        let client = ["digital signature", "client auth"];
        let serving = ["digital signature", "server auth"];
        let user = ParsedCsr {
            common_name: "jane".into(),
            ..ParsedCsr::default()
        };
        let named = named();
        let member = |group: &str| ParsedCsr {
            organizations: vec![group.into()],
            ..user.clone()
        };
        let of_no_node = |name: &str| ParsedCsr {
            common_name: format!("system:node:{name}"),
            ..node()
        };
        for (signer, usages, wanted, signed) in [
            (CLIENT_SIGNER, &client, &member("developers"), true),
            (CLIENT_SIGNER, &client, &member("system:masters"), false),
            (CLIENT_SIGNER, &client, &member("keelson:apiservers"), false),
            (CLIENT_SIGNER, &client, &member(CONTROL_PLANE_AGENTS_GROUP), false),
            (LEGACY_SIGNER, &client, &member("keelson:apiservers"), false),
            (
                KUBELET_CLIENT_SIGNER,
                &client,
                &of_no_node("KUBERNETES.DEFAULT.SVC"),
                false,
            ),
            (KUBELET_CLIENT_SIGNER, &client, &of_no_node("*"), false),
            (KUBELET_CLIENT_SIGNER, &client, &of_no_node(""), false),
            (CLIENT_SIGNER, &client, &user, true),
            (CLIENT_SIGNER, &serving, &user, false),
            (KUBELET_CLIENT_SIGNER, &client, &node(), true),
            (KUBELET_CLIENT_SIGNER, &client, &user, false),
            (KUBELET_CLIENT_SIGNER, &client, &named, false),
            (KUBELET_SERVING_SIGNER, &serving, &named, true),
            (KUBELET_SERVING_SIGNER, &serving, &node(), false),
            (LEGACY_SIGNER, &serving, &user, true),
        ] {
            assert_eq!(
                rejection_reason(&request(signer, usages), wanted).is_none(),
                signed,
                "{signer} {usages:?} {wanted:?}"
            );
        }
    }

    #[test]
    fn only_node_requests_are_auto_approved() {
        let client = ["digital signature", "client auth"];
        let serving = ["digital signature", "server auth"];
        let proxy = ParsedCsr {
            common_name: PROXY.0.into(),
            organizations: vec![PROXY.1.into()],
            ..ParsedCsr::default()
        };
        let administrator = ParsedCsr {
            organizations: vec!["system:masters".into()],
            ..proxy.clone()
        };
        let gateway = ParsedCsr {
            common_name: GATEWAY.0.into(),
            organizations: vec![GATEWAY.1.into()],
            ..ParsedCsr::default()
        };
        // Permissions follow the group, so it is granted only together with its own user.
        let disguised = ParsedCsr {
            common_name: "system:node:n".into(),
            ..gateway.clone()
        };
        let agent = |node: &str, group: &str| ParsedCsr {
            common_name: format!("{}{node}", AGENT.0),
            organizations: vec![group.into()],
            ..ParsedCsr::default()
        };
        let none: &[&str] = &[];
        for (signer, usages, wanted, itself, others) in [
            (
                KUBELET_CLIENT_SIGNER,
                &client,
                &node(),
                &["selfnodeclient", "nodeclient"][..],
                &["nodeclient"][..],
            ),
            (KUBELET_CLIENT_SIGNER, &client, &named(), none, none),
            (KUBELET_SERVING_SIGNER, &serving, &named(), &["selfnodeserver"], none),
            (KUBELET_SERVING_SIGNER, &serving, &node(), none, none),
            (CLIENT_SIGNER, &client, &proxy, &["nodeproxy"], &["nodeproxy"]),
            (CLIENT_SIGNER, &serving, &proxy, none, none),
            (CLIENT_SIGNER, &client, &gateway, &["nodegateway"], &["nodegateway"]),
            (CLIENT_SIGNER, &client, &agent("n", AGENT.1), &["nodeagent"], none),
            (CLIENT_SIGNER, &serving, &agent("n", AGENT.1), none, none),
            (CLIENT_SIGNER, &client, &agent("other", AGENT.1), none, none),
            (
                CLIENT_SIGNER,
                &client,
                &agent("n", CONTROL_PLANE_AGENTS_GROUP),
                none,
                none,
            ),
            (CLIENT_SIGNER, &client, &disguised, none, none),
            (CLIENT_SIGNER, &client, &administrator, none, none),
            (CLIENT_SIGNER, &client, &node(), none, none),
        ] {
            let mut csr = request(signer, usages);
            assert_eq!(approval_permissions(&csr, wanted), itself, "{signer} {wanted:?}");
            csr.spec.username = Some("system:bootstrap:abcdef".into());
            assert_eq!(approval_permissions(&csr, wanted), others, "{signer} {wanted:?}");
        }
    }
}
