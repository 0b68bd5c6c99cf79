//! Sends the same requests to our API server and to upstream's.

use std::cell::{Cell, RefCell};

use integration_tests::upstream::{ApiServer, RestClient, RestRequest, TestPki, Upstream};
use serde_json::{Value, json};

use super::accepted::{ACCEPTED, Exchange};
use super::compare::{Normalized, Refusals, compare};
use super::history::History;
use super::open::OPEN;
use crate::diff::Difference;
use crate::rules::Rules;

/// The namespace of the compared objects.
pub const NAMESPACE: &str = "diff";

/// With these gates left at their default, we only warn about what earlier releases accepted and upstream refuses.
const STRICT_GATES: &[&str] = &[
    "DRAResourceClaimGranularStatusAuthorization",
    "InPlacePodVerticalScalingInitContainers",
    "ManifestBasedAdmissionControlConfig",
    "StrictIPCIDRValidation",
];

/// Both API servers. Arrays have ours first.
pub struct Servers {
    pub rest: [RestClient; 2],
    rules: Rules<Exchange>,
    request_count: Cell<usize>,
    history: RefCell<History>,
    _servers: [ApiServer; 2],
}

/// Both responses to one request, ours first.
#[derive(Debug, Clone)]
pub struct Responses {
    pub normalized: [Normalized; 2],
    /// As received.
    pub bodies: [Value; 2],
}

impl Responses {
    pub fn codes(&self) -> [u16; 2] {
        self.normalized.each_ref().map(|response| response.code)
    }

    pub fn both_succeeded(&self) -> bool {
        self.codes().iter().all(|code| *code < 300)
    }

    /// Whether the servers now store different objects, so that later responses cannot be compared.
    pub fn have_diverged(&self) -> bool {
        let [ours, theirs] = self.bodies.each_ref().map(|body| {
            let metadata = &body["metadata"];
            // An object that was created without managers does not get any from later updates.
            (
                &metadata["generation"],
                &body["status"]["qosClass"],
                metadata["managedFields"].is_null(),
            )
        });
        let [one, other] = self.codes().map(|code| code < 300);
        one != other || ours != theirs
    }
}

impl Servers {
    pub fn start() -> Self {
        let programs = Upstream::find();
        let keys = TestPki::make();
        let gates = format!("--feature-gates={}=true", STRICT_GATES.join("=true,"));
        let servers = [
            ApiServer::ours(&keys, &[&gates]),
            ApiServer::upstream(&programs, &keys, &[]),
        ];
        let servers = Self {
            rest: servers.each_ref().map(ApiServer::rest),
            rules: Rules::new(ACCEPTED, OPEN),
            request_count: Cell::new(0),
            history: RefCell::default(),
            _servers: servers,
        };
        // No controller runs that would create the ServiceAccount.
        for (path, name) in [
            ("/api/v1/namespaces", NAMESPACE),
            ("/api/v1/namespaces/diff/serviceaccounts", "default"),
        ] {
            let responses = servers.send(&RestRequest::new("POST", path).json(&json!({"metadata": {"name": name}})));
            assert!(responses.both_succeeded(), "{:?}", responses.bodies);
        }
        // Ours starts with default classes, which would be set on every PersistentVolumeClaim and Ingress.
        for class in [
            "/apis/storage.k8s.io/v1/storageclasses/standard",
            "/apis/networking.k8s.io/v1/ingressclasses/keelson",
        ] {
            integration_tests::eventually(class, || {
                servers.send(&RestRequest::new("DELETE", class)).codes()[0] == 200
            });
        }
        // Every user has these roles of ours, which would shift the rules in each SelfSubjectRulesReview.
        for name in ["api-server-discovery", "explanations"] {
            let binding = format!("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/keelson:{name}");
            assert_eq!(servers.send(&RestRequest::new("DELETE", &binding)).codes(), [200, 404]);
        }
        servers
    }

    /// Sends a request that only prepares or cleans up.
    pub fn send(&self, call: &RestRequest) -> Responses {
        self.send_each([call, call])
    }

    fn send_each(&self, calls: [&RestRequest; 2]) -> Responses {
        let replies = RestClient::together([(&self.rest[0], calls[0]), (&self.rest[1], calls[1])]);
        let bodies = replies.each_ref().map(|reply| reply.json());
        let mut history = self.history.borrow_mut();
        match calls[0].method.as_str() {
            "DELETE" => *history = History::default(),
            _ => history.record(&serde_json::from_slice(&calls[0].body).unwrap_or_default(), &bodies[0]),
        }
        Responses {
            normalized: replies.each_ref().map(Normalized::new),
            bodies,
        }
    }

    /// Sends each server its request. Returns the responses, and their differences that no rule covers.
    pub fn check(&self, calls: [&RestRequest; 2], refusals: Refusals) -> (Responses, Vec<Difference>) {
        let responses = self.send_each(calls);
        self.request_count.set(self.request_count.get() + 1);
        let differences = self.filter(calls[0], responses.codes(), compare(&responses.normalized, refusals));
        (responses, differences)
    }

    /// The differences between the responses to a request that no rule covers.
    pub fn filter(&self, call: &RestRequest, codes: [u16; 2], differences: Vec<Difference>) -> Vec<Difference> {
        if differences.is_empty() {
            return differences;
        }
        let exchange = Exchange {
            call: call.clone(),
            sent: serde_json::from_slice(&call.body).unwrap_or_default(),
            codes,
            differences: differences.clone(),
            history: self.history.borrow().clone(),
        };
        self.rules.filter(&exchange, differences)
    }

    /// Prints how many requests were compared and how often each rule was used.
    pub fn report(&self) {
        eprintln!(
            "{} requests compared\n{}",
            self.request_count.get(),
            self.rules.report()
        );
    }
}
