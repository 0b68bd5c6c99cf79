//! Both API servers, asked the same.

use std::cell::{Cell, RefCell};

use integration_tests::upstream::{ApiServer, Call, Keys, Rest, Upstream};
use serde_json::{Value, json};

use crate::compare::{self, Difference};
use crate::known;
use crate::past::Past;

/// The namespace in which things are compared.
pub const NAMESPACE: &str = "judge";

/// Fields of devices that upstream drops unless it is told otherwise, and that ours keeps.
const GATES: &str = "--feature-gates=DRAConsumableCapacity=true,DRADeviceTaints=true,DRADeviceBindingConditions=true";

/// Ours and upstream's.
pub struct Pair {
    /// Both connections, ours first.
    pub rest: [Rest; 2],
    compared: Cell<usize>,
    past: RefCell<Past>,
    _servers: [ApiServer; 2],
}

/// One question and what both said to it.
#[derive(Debug, Clone)]
pub struct Answers {
    /// As they are compared, ours first.
    pub shown: [Value; 2],
    /// As they came.
    pub bodies: [Value; 2],
    /// Where they differ without a reason.
    pub differences: Vec<Difference>,
}

impl Answers {
    /// Whether both refuse for the same reason, whatever they say of it.
    pub fn are_refusals(&self) -> bool {
        let refusal = |shown: &Value| (shown["status"].as_u64().unwrap_or(0), shown["body"]["reason"].clone());
        let [ours, theirs] = self.shown.each_ref().map(refusal);
        // Upstream now and then thinks that a client's fault is its own.
        ours.0 >= 400 && (ours == theirs || theirs.0 == 500)
    }

    /// Whether one did, counted or took what the other did not, for a reason that is known.
    pub fn are_apart(&self) -> bool {
        let [ours, theirs] = self
            .bodies
            .each_ref()
            .map(|body| (&body["metadata"]["generation"], &body["status"]["qosClass"]));
        self.shown[0]["status"] != self.shown[1]["status"] || ours != theirs
    }

    /// Whether both did what was asked.
    pub fn are_good(&self) -> bool {
        self.shown
            .iter()
            .all(|shown| shown["status"].as_u64().is_some_and(|status| status < 300))
    }
}

impl Pair {
    /// Starts both; nothing where upstream's cannot be had.
    pub fn start() -> Option<Self> {
        let programs = Upstream::find()?;
        let keys = Keys::make();
        let servers = [
            ApiServer::ours(&keys, &[]),
            ApiServer::upstream(&programs, &keys, &[GATES]),
        ];
        let rest = servers.each_ref().map(ApiServer::rest);
        let pair = Self {
            rest,
            compared: Cell::new(0),
            past: RefCell::default(),
            _servers: servers,
        };
        // There are no controllers that would make them.
        for (path, object) in [
            ("/api/v1/namespaces", json!({"metadata": {"name": NAMESPACE}})),
            (
                "/api/v1/namespaces/judge/serviceaccounts",
                json!({"metadata": {"name": "default"}}),
            ),
        ] {
            let answers = pair.ask(&Call::new("POST", path).json(&object));
            assert!(answers.are_good(), "{:?}", answers.shown);
        }
        // Ours begins with default classes, which would get into every claim and Ingress.
        for class in [
            "/apis/storage.k8s.io/v1/storageclasses/standard",
            "/apis/networking.k8s.io/v1/ingressclasses/keelson",
        ] {
            integration_tests::eventually(class, || {
                pair.ask(&Call::new("DELETE", class)).shown[0]["status"] == 200
            });
        }
        Some(pair)
    }

    /// Asks both the same.
    pub fn ask(&self, call: &Call) -> Answers {
        self.ask_each([call, call])
    }

    /// Asks both nearly the same: what a server itself has said is in the question.
    pub fn ask_each(&self, calls: [&Call; 2]) -> Answers {
        let replies = Rest::together([(&self.rest[0], calls[0]), (&self.rest[1], calls[1])]);
        self.compared.set(self.compared.get() + 1);
        let shown = replies.each_ref().map(compare::shown);
        let mut differences = compare::differences(&shown[0], &shown[1]);
        let codes = shown.each_ref().map(|shown| shown["status"].as_u64().unwrap_or(0));
        let bodies = replies.each_ref().map(|reply| reply.json());
        let mut past = self.past.borrow_mut();
        past.note(&serde_json::from_slice(&calls[0].body).unwrap_or_default(), &bodies[0]);
        let [ours, theirs] = shown
            .each_ref()
            .map(|shown| shown["body"]["details"]["causes"].as_array());
        let all_theirs = |is_known: &dyn Fn(&Value) -> bool| theirs.is_some_and(|causes| causes.iter().all(is_known));
        if codes[1] < 300 && ours.is_some_and(|causes| known::are_later(causes))
            || all_theirs(&|cause| known::is_about_nothing(cause, &past))
            || codes[0] < 300 && all_theirs(&|cause| known::is_taken(calls[0], cause, &past))
            || known::is_chance(calls[0], codes)
        {
            differences.clear();
        }
        differences.retain(|difference| known::reason(calls[0], difference, &past).is_none());
        if calls[0].method == "DELETE" {
            *past = Past::default();
        }
        Answers {
            differences,
            bodies,
            shown,
        }
    }

    /// How many questions were asked so far.
    pub fn compared(&self) -> usize {
        self.compared.get()
    }
}

/// Differences as people read them.
pub fn told(differences: &[Difference]) -> String {
    let lines = differences.iter().map(|difference| {
        let short = |value: &Value| {
            let text = value.to_string();
            text.chars().take(600).collect::<String>()
        };
        format!(
            "  {}\n    ours:     {}\n    upstream: {}\n",
            difference.path,
            short(&difference.ours),
            short(&difference.theirs)
        )
    });
    lines.collect()
}
