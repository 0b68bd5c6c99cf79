//! Sends the same requests to our API server and to upstream's, or to a recording of it.

use std::cell::{Cell, RefCell};

use integration_tests::eventually;
use integration_tests::upstream::{ApiServer, RestClient, RestRequest, RestResponse, TestPki, Upstream};
use serde_json::{Value, json};
use testing::Recording;

use super::accepted::{ACCEPTED, Exchange};
use super::compare::{Normalized, Refusals, compare};
use super::environment::Environment;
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

/// Upstream validates some fields in the random order of a Go map, so it has several refusals for one request. A refusal
/// changes nothing, and the request is sent this often at most to get the recorded one. The rarest order of a small
/// map comes once in eight times.
const REFUSAL_ATTEMPTS: usize = 100;

/// Both API servers. Arrays have ours first.
pub struct Servers {
    /// Ours, and upstream's unless it is replayed.
    running: Vec<RestClient>,
    recording: RefCell<Recording>,
    environment: Environment,
    rules: Rules<Exchange>,
    request_count: Cell<usize>,
    history: RefCell<History>,
    _servers: Vec<ApiServer>,
}

/// Both responses to one request, ours first.
#[derive(Debug, Clone)]
pub struct Responses {
    pub normalized: [Normalized; 2],
    /// As received from each running server.
    bodies: Vec<Value>,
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
        let [ours, theirs] = self.normalized.each_ref().map(|response| {
            let body = &response.content["body"];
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
    pub fn start(recording: Recording) -> Self {
        let programs = (!recording.is_replayed()).then(Upstream::find);
        let keys = TestPki::make();
        let gates = format!("--feature-gates={}=true", STRICT_GATES.join("=true,"));
        let mut servers = vec![ApiServer::ours(&keys, &[&gates])];
        servers.extend(programs.map(|programs| ApiServer::upstream(&programs, &keys, &[])));
        let servers = Self {
            running: servers.iter().map(ApiServer::rest).collect(),
            recording: RefCell::new(recording),
            environment: Environment::of(&servers[0]),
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
            for reply in servers.send(&RestRequest::new("POST", path).json(&json!({"metadata": {"name": name}}))) {
                assert!(reply.status < 300, "{}", reply.json());
            }
        }
        // Ours starts with default classes, which would be set on every PersistentVolumeClaim and Ingress.
        for class in [
            "/apis/storage.k8s.io/v1/storageclasses/standard",
            "/apis/networking.k8s.io/v1/ingressclasses/keelson",
        ] {
            eventually(class, || {
                servers.send(&RestRequest::new("DELETE", class))[0].status == 200
            });
        }
        // Every user has these roles of ours, which would shift the rules in each SelfSubjectRulesReview.
        for name in ["api-server-discovery", "explanations"] {
            let binding = format!("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/keelson:{name}");
            for (reply, code) in servers
                .send(&RestRequest::new("DELETE", &binding))
                .iter()
                .zip([200, 404])
            {
                assert_eq!(reply.status, code);
            }
        }
        servers
    }

    /// Ours, and upstream's unless it is replayed.
    pub fn running(&self) -> &[RestClient] {
        &self.running
    }

    pub fn is_replayed(&self) -> bool {
        self.recording.borrow().is_replayed()
    }

    /// See [`Recording::begin`].
    pub fn begin(&self, section: &str) {
        self.recording.borrow_mut().begin(section);
    }

    /// Sends the running servers a request that only prepares, waits or cleans up. It is not recorded, because the
    /// number of such requests depends on timing.
    pub fn send(&self, call: &RestRequest) -> Vec<RestResponse> {
        let mut replies = vec![self.call_ours(call).0];
        replies.extend(self.running.get(1).map(|upstream| upstream.call_upstream(call)));
        replies
    }

    fn call_ours(&self, call: &RestRequest) -> (RestResponse, Value) {
        let reply = self.running[0].call(call);
        let body = reply.json();
        let mut history = self.history.borrow_mut();
        match call.method.as_str() {
            "DELETE" => *history = History::default(),
            _ => history.record(&serde_json::from_slice(&call.body).unwrap_or_default(), &body),
        }
        (reply, body)
    }

    /// What `ask` learns from upstream's server, or did when it was recorded under the name `question`.
    pub fn ask_upstream(&self, question: &str, ask: impl FnOnce(&RestClient) -> Value) -> Value {
        let mut recording = self.recording.borrow_mut();
        let answer = recording.answer(question, || ask(&self.running[1]).to_string());
        serde_json::from_str(&answer).expect("the answer is JSON")
    }

    /// Sends both servers a request. Returns the responses, and their differences that no rule covers.
    pub fn check(&self, call: &RestRequest, refusals: Refusals) -> (Responses, Vec<Difference>) {
        let mut question = format!("{} {}", call.method, call.path);
        for (name, value) in &call.headers {
            question += &format!(" {name}={value}");
        }
        question += &format!(" {}", String::from_utf8_lossy(&call.body));
        self.check_each(&question, call, || call.clone(), refusals)
    }

    /// Like [`Self::check`], for a request that `build` derives from each server's own version of an object. That has
    /// the server's UID and times, so the request is recorded as `question`. Also returns our request.
    pub fn check_derived(
        &self,
        question: &str,
        existing: &Responses,
        build: impl Fn(&Value) -> RestRequest,
        refusals: Refusals,
    ) -> (RestRequest, (Responses, Vec<Difference>)) {
        let call = build(&existing.bodies[0]);
        let outcome = self.check_each(question, &call, || build(&existing.bodies[1]), refusals);
        (call, outcome)
    }

    fn check_each(
        &self,
        question: &str,
        ours: &RestRequest,
        theirs: impl FnOnce() -> RestRequest,
        refusals: Refusals,
    ) -> (Responses, Vec<Difference>) {
        let (reply, body) = self.call_ours(ours);
        let mut bodies = vec![body];
        let recorded = self.recording.borrow().peek(question).map(str::to_owned);
        let answer = self.ask_upstream(question, |upstream| {
            let call = theirs();
            let mut attempts = 1..REFUSAL_ATTEMPTS;
            loop {
                let reply = upstream.call_upstream(&call);
                let is_refusal = (400..500).contains(&reply.status);
                let body = reply.json();
                let answer = self.environment.normalize_upstream(reply).to_json();
                let text = answer.to_string();
                let is_new = recorded.as_ref().is_some_and(|recorded| *recorded != text);
                if !(is_refusal && is_new) || attempts.next().is_none() {
                    bodies.push(body);
                    return answer;
                }
            }
        });
        let responses = Responses {
            normalized: [self.environment.normalize(reply), Normalized::from_json(answer)],
            bodies,
        };
        self.request_count.set(self.request_count.get() + 1);
        let differences = self.filter(ours, responses.codes(), compare(&responses.normalized, refusals));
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

    /// Prints how many requests were compared and how often each rule was used, and ends the test.
    pub fn finish(self, failures: &[String]) {
        eprintln!(
            "{} requests compared\n{}",
            self.request_count.get(),
            self.rules.report()
        );
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        self.recording.into_inner().finish();
    }
}
