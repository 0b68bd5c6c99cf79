//! What each of Kubernetes' signers demands of a request, and which requests it may sign without asking anybody.
//! Source: `pkg/apis/certificates` and `pkg/controller/certificates/signer`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::certificates::v1::CertificateSigningRequest;
use api::names::dns1123_subdomain;
use daemon::tls::Identity;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::prelude::FromDer;

use super::issue::{AlternativeNames, Error, pem};

/// For clients of the API.
pub const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
/// For kubelets as clients of the API.
pub const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// For kubelets as servers.
pub const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// Without any guarantee, for old clusters.
pub const LEGACY: &str = "kubernetes.io/legacy-unknown";
/// How users begin that are nodes, and their group.
const NODE_USER: &str = "system:node:";
const NODES: &str = "system:nodes";
/// The user and the group of every kube-proxy.
const PROXY: (&str, &str) = ("system:kube-proxy", "system:node-proxier");
/// The same of every keelson-gateway.
const GATEWAY: (&str, &str) = ("system:keelson-gateway", "keelson:gateways");
/// Groups that no role limits, or that every daemon believes.
const ADMINISTRATORS: &str = "system:masters";
const API_SERVERS: &str = "keelson:apiservers";

/// What a request asks for.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Wanted {
    /// DER `Name`.
    pub subject: Vec<u8>,
    /// DER `SubjectPublicKeyInfo`.
    pub public_key: Vec<u8>,
    /// The names that it is to be good for: what is judged is what is signed.
    pub names: AlternativeNames,
    common_name: String,
    organizations: Vec<String>,
    /// Alternative names of kinds that no certificate gets.
    other_names: usize,
}

impl Wanted {
    /// Reads the request's PEM and checks that it is signed with the key it is for.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        let der = pem(text, "CERTIFICATE REQUEST")?;
        let (_, request) = X509CertificationRequest::from_der(&der).map_err(|error| Error::Der(error.to_string()))?;
        csr::verify(&request).map_err(|error| Error::Der(error.to_string()))?;
        let info = &request.certification_request_info;
        let unreadable = || Error::Der("a name in the subject cannot be read".into());
        let identity = Identity::of_subject(&info.subject).ok_or_else(unreadable)?;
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
                    names.general_names.iter().try_for_each(|name| out.take(name))?;
                }
                ParsedExtension::ParseError { .. } => {
                    return Err(Error::Der(format!("the extension {} cannot be read", extension.oid)));
                }
                _ => {}
            }
        }
        Ok(out)
    }

    fn take(&mut self, name: &GeneralName<'_>) -> Result<(), Error> {
        match name {
            GeneralName::DNSName(name) => self.names.dns.push((*name).to_owned()),
            GeneralName::RFC822Name(name) => self.names.emails.push((*name).to_owned()),
            GeneralName::URI(name) => self.names.uris.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let ip = address(bytes).ok_or_else(|| Error::Der("an IP address of neither length".into()))?;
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
            common_name: format!("{NODE_USER}{node}"),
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
        self.common_name.strip_prefix(NODE_USER)
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// All extensions that the request asks for, however many attributes they stand in.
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

fn is(usages: &BTreeSet<&str>, auth: &'static str) -> bool {
    let plain = BTreeSet::from(["digital signature", auth]);
    *usages == plain || *usages == &plain | &BTreeSet::from(["key encipherment"])
}

/// Why the signer does not sign the request; nothing if it does.
pub fn refusal(request: &CertificateSigningRequest, wanted: &Wanted) -> Option<String> {
    let usages = usages(request);
    if let Some(group) = reserved(&request.spec.signer_name, wanted) {
        let signer = &request.spec.signer_name;
        return Some(format!("use of {signer} signer with {group} group is not allowed"));
    }
    let why = match request.spec.signer_name.as_str() {
        CLIENT => {
            let allowed = ["digital signature", "key encipherment", "client auth"];
            if let Some(usage) = usages.iter().find(|usage| !allowed.contains(usage)) {
                format!("invalid usage for client certificate: {usage}")
            } else if !usages.contains("client auth") {
                "missing required usage for client certificate: client auth".to_owned()
            } else {
                return None;
            }
        }
        KUBELET_CLIENT => kubelet_client(&usages, wanted)?.to_owned(),
        KUBELET_SERVING => kubelet_serving(&usages, wanted, is_from_itself(request, wanted))?.to_owned(),
        _ => return None,
    };
    Some(why)
}

/// A group that the signer gives nobody: who may approve its requests is not to become an API server or an administrator.
fn reserved<'a>(signer: &str, wanted: &'a Wanted) -> Option<&'a str> {
    let is_reserved = |group: &&String| *group == API_SERVERS || (signer == CLIENT && *group == ADMINISTRATORS);
    wanted.organizations.iter().find(is_reserved).map(String::as_str)
}

/// Whether the node that the request is for asks.
fn is_from_itself(request: &CertificateSigningRequest, wanted: &Wanted) -> bool {
    let is_node = request.spec.groups.iter().flatten().any(|group| group == NODES);
    is_node && request.spec.username.as_deref() == Some(wanted.common_name.as_str())
}

fn is_node(wanted: &Wanted) -> Option<&'static str> {
    if wanted.organizations != [NODES] {
        return Some("subject organization is not system:nodes");
    }
    match wanted.node() {
        None => Some("subject common name does not begin with system:node:"),
        // `*` and names that differ by case only would be other servers' names to those who read the certificate.
        Some(node) => (!dns1123_subdomain(node).is_empty()).then_some("subject common name is of no node"),
    }
}

/// What a kubelet's client request must be.
pub fn kubelet_client(usages: &BTreeSet<&str>, wanted: &Wanted) -> Option<&'static str> {
    if let Some(why) = is_node(wanted) {
        return Some(why);
    }
    if wanted.has_names() {
        return Some("DNS, IP, email and URI subjectAltNames are not allowed");
    }
    (!is(usages, "client auth")).then_some(
        "usages did not match [digital signature, client auth] or [digital signature, key encipherment, client auth]",
    )
}

fn kubelet_serving(usages: &BTreeSet<&str>, wanted: &Wanted, from_itself: bool) -> Option<&'static str> {
    if let Some(why) = is_node(wanted) {
        return Some(why);
    }
    if wanted.names.dns.is_empty() && wanted.names.ips.is_empty() {
        return Some("at least one DNS or IP subjectAltName is required");
    }
    if wanted.other_names > 0 || !wanted.names.emails.is_empty() || !wanted.names.uris.is_empty() {
        return Some("email and URI subjectAltNames are not allowed");
    }
    if !is(usages, "server auth") {
        return Some(
            "usages did not match [digital signature, server auth] or [digital signature, key encipherment, server auth]",
        );
    }
    (!from_itself).then_some("requested by another user than the node it is for")
}

/// What the client request must be of a daemon that is the same user on every node.
fn is_daemon((user, group): (&str, &str), usages: &BTreeSet<&str>, wanted: &Wanted) -> bool {
    wanted.common_name == user && wanted.organizations == [group] && !wanted.has_names() && is(usages, "client auth")
}

/// Which permissions let a request be approved by itself, any one of them: the first certificate of a new node, a node's own next ones, and those of its
/// kube-proxy and its gateway. Upstream has the first two.
pub fn approval(request: &CertificateSigningRequest, wanted: &Wanted) -> &'static [&'static str] {
    let usages = usages(request);
    let is_own = request.spec.username.as_deref() == Some(wanted.common_name.as_str());
    match request.spec.signer_name.as_str() {
        KUBELET_CLIENT if kubelet_client(&usages, wanted).is_some() => &[],
        KUBELET_CLIENT if is_own => &["selfnodeclient", "nodeclient"],
        KUBELET_CLIENT => &["nodeclient"],
        KUBELET_SERVING if kubelet_serving(&usages, wanted, is_from_itself(request, wanted)).is_none() => {
            &["selfnodeserver"]
        }
        CLIENT if is_daemon(PROXY, &usages, wanted) => &["nodeproxy"],
        CLIENT if is_daemon(GATEWAY, &usages, wanted) => &["nodegateway"],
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

    fn node() -> Wanted {
        Wanted {
            common_name: "system:node:n".into(),
            organizations: vec!["system:nodes".into()],
            ..Wanted::default()
        }
    }

    #[test]
    fn no_group_hides_in_another_encoding() {
        let mut params = rcgen::CertificateParams::default();
        let group = rcgen::string::BmpString::try_from("system:masters").unwrap();
        let group = rcgen::DnValue::BmpString(group);
        params.distinguished_name.push(rcgen::DnType::OrganizationName, group);
        let request = params.serialize_request(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let wanted = Wanted::parse(request.pem().unwrap().as_bytes()).unwrap();
        assert_eq!(wanted.organizations, ["system:masters"]);
    }

    /// A request for a node's serving certificate with these extensions.
    fn with_extensions(extensions: &[(&[u64], Vec<u8>)]) -> Result<Wanted, Error> {
        let mut params = rcgen::CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "system:node:n");
        for (id, value) in extensions {
            let extension = rcgen::CustomExtension::from_oid_content(id, value.clone());
            params.custom_extensions.push(extension);
        }
        let request = params.serialize_request(&rcgen::KeyPair::generate().unwrap()).unwrap();
        Wanted::parse(request.pem().unwrap().as_bytes())
    }

    #[test]
    fn only_names_that_were_judged_are_signed() {
        const NAMES: &[u64] = &[2, 5, 29, 17];
        let names = |dns: &str| {
            let names = AlternativeNames {
                dns: vec![dns.into()],
                ..Default::default()
            };
            names.to_der().unwrap()
        };
        let fine = with_extensions(&[(NAMES, names("n"))]).unwrap();
        assert_eq!(fine.names.dns, ["n"]);
        let twice = with_extensions(&[(NAMES, names("kubernetes.default.svc")), (NAMES, names("n"))]);
        assert!(
            twice
                .unwrap_err()
                .to_string()
                .contains("duplicate requested extensions")
        );
        // A DNS name that is no text, after one that is.
        let mut broken = names("kubernetes.default.svc");
        broken.extend([0x82, 1, 0xff]);
        broken[1] += 3;
        assert!(with_extensions(&[(NAMES, broken)]).is_err());
        assert!(with_extensions(&[(NAMES, vec![4, 1, 0])]).is_err());
    }

    fn named() -> Wanted {
        Wanted {
            names: AlternativeNames {
                dns: vec!["n".into()],
                ..Default::default()
            },
            ..node()
        }
    }

    #[test]
    fn each_signer_has_its_rules() {
        let (client, serving) = (
            ["digital signature", "client auth"],
            ["digital signature", "server auth"],
        );
        let user = Wanted {
            common_name: "jane".into(),
            ..Wanted::default()
        };
        let named = named();
        let member = |group: &str| Wanted {
            organizations: vec![group.into()],
            ..user.clone()
        };
        let of_no_node = |name: &str| Wanted {
            common_name: format!("system:node:{name}"),
            ..node()
        };
        for (signer, usages, wanted, signed) in [
            (CLIENT, &client, &member("developers"), true),
            (CLIENT, &client, &member("system:masters"), false),
            (CLIENT, &client, &member("keelson:apiservers"), false),
            (LEGACY, &client, &member("keelson:apiservers"), false),
            (KUBELET_CLIENT, &client, &of_no_node("KUBERNETES.DEFAULT.SVC"), false),
            (KUBELET_CLIENT, &client, &of_no_node("*"), false),
            (KUBELET_CLIENT, &client, &of_no_node(""), false),
            (CLIENT, &client, &user, true),
            (CLIENT, &serving, &user, false),
            (KUBELET_CLIENT, &client, &node(), true),
            (KUBELET_CLIENT, &client, &user, false),
            (KUBELET_CLIENT, &client, &named, false),
            (KUBELET_SERVING, &serving, &named, true),
            (KUBELET_SERVING, &serving, &node(), false),
            (LEGACY, &serving, &user, true),
        ] {
            assert_eq!(
                refusal(&request(signer, usages), wanted).is_none(),
                signed,
                "{signer} {usages:?} {wanted:?}"
            );
        }
    }

    #[test]
    fn only_what_a_node_needs_is_approved_unasked() {
        let (client, serving) = (
            ["digital signature", "client auth"],
            ["digital signature", "server auth"],
        );
        let proxy = Wanted {
            common_name: PROXY.0.into(),
            organizations: vec![PROXY.1.into()],
            ..Wanted::default()
        };
        let administrator = Wanted {
            organizations: vec!["system:masters".into()],
            ..proxy.clone()
        };
        let gateway = Wanted {
            common_name: GATEWAY.0.into(),
            organizations: vec![GATEWAY.1.into()],
            ..Wanted::default()
        };
        // Rights go by the group, so it comes with its own user alone.
        let disguised = Wanted {
            common_name: "system:node:n".into(),
            ..gateway.clone()
        };
        let none: &[&str] = &[];
        for (signer, usages, wanted, itself, others) in [
            (
                KUBELET_CLIENT,
                &client,
                &node(),
                &["selfnodeclient", "nodeclient"][..],
                &["nodeclient"][..],
            ),
            (KUBELET_CLIENT, &client, &named(), none, none),
            (KUBELET_SERVING, &serving, &named(), &["selfnodeserver"], none),
            (KUBELET_SERVING, &serving, &node(), none, none),
            (CLIENT, &client, &proxy, &["nodeproxy"], &["nodeproxy"]),
            (CLIENT, &serving, &proxy, none, none),
            (CLIENT, &client, &gateway, &["nodegateway"], &["nodegateway"]),
            (CLIENT, &client, &disguised, none, none),
            (CLIENT, &client, &administrator, none, none),
            (CLIENT, &client, &node(), none, none),
        ] {
            let mut asked = request(signer, usages);
            assert_eq!(approval(&asked, wanted), itself, "{signer} {wanted:?}");
            asked.spec.username = Some("system:bootstrap:abcdef".into());
            assert_eq!(approval(&asked, wanted), others, "{signer} {wanted:?}");
        }
    }
}
