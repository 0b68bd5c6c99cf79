//! Cost estimates of CEL's library functions. The factor in a rejection reveals the estimate.

use integration_tests::upstream::{RestClient, RestRequest};
use serde_json::json;
use testing::Recording;

use super::servers::Servers;

/// `validate`, `containsIP`, `containsCIDR` and `join` are left out: they keep the lower estimates of earlier releases.
const RULES: &[&str] = &[
    "isURL(self)",
    "url(self).getScheme() == 'https'",
    "isIP(self)",
    "ip(self).family() == 4",
    "ip.isCanonical(self)",
    "isCIDR(self)",
    "cidr(self).prefixLength() == 8",
    "isQuantity(self)",
    "quantity(self).isInteger()",
    "isSemver(self)",
    "semver(self).major() == 1",
    "format.named(self).hasValue()",
    "self.split(',').size() == 1",
    "self.split(',', 2).all(part, part == 'a')",
    "self.split('/')[0].matches('^a+$')",
    "isIP(self.split('/', 2)[0])",
    "self.split(',', 3).reverse().all(part, isIP(part))",
    "self.lowerAscii() == 'a'",
    "self.upperAscii() == 'A'",
    "self.trim() == 'a'",
    "self.substring(1) == 'a'",
    "self.charAt(1) == 'a'",
    "self.replace('a', 'b') == 'b'",
    "self.indexOf('a') == 1",
    "self.lastIndexOf('a') == 1",
    "self.contains('a')",
    "self.startsWith('a')",
    "self.matches('^a+b+$')",
    "self.find('a+') == 'a'",
    "self.findAll('a+').size() == 1",
    "strings.quote(self) == 'a'",
];

#[test]
fn cost_estimates_match_upstream() {
    let servers = Servers::start(Recording::open("api-cel-costs"));
    let mut mismatches = Vec::new();
    for rule in RULES {
        let items = json!({"type": "string", "x-kubernetes-validations": [{"rule": rule}]});
        let list = json!({"type": "array", "maxItems": 100, "items": items});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"list": list}}});
        let crd = json!({"metadata": {"name": "foos.a.example"}, "spec": {
            "group": "a.example", "scope": "Cluster", "names": {"plural": "foos", "kind": "Foo"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All";
        let request = RestRequest::new("POST", path).json(&crd);
        let refusal = |rest: &RestClient| rest.call(&request).json()["details"]["causes"][0]["message"].clone();
        let ours = refusal(&servers.running()[0]);
        let upstream = servers.ask_upstream(&format!("the refusal of {crd}"), refusal);
        if ours != upstream {
            mismatches.push(format!("{rule}: {ours}, upstream: {upstream}"));
        }
    }
    servers.finish(&mismatches);
}
