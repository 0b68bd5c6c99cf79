//! Starting the gateway while no API server responds.

use crate::fixture::{FakeCluster, echo, send_raw};
use crate::live::LiveGateway;

const SHOP: &str = "
kind: GatewayClass
metadata: {name: keelson}
spec: {controllerName: keelson.dev/gateway}
---
kind: Gateway
metadata: {name: front}
spec: {gatewayClassName: keelson, listeners: [{name: web, port: PORT, protocol: HTTP}]}
---
kind: HTTPRoute
metadata: {name: web}
spec: {parentRefs: [{name: front}], hostnames: [a.test], rules: [{backendRefs: [{name: web, port: 80}]}]}
";

#[test]
fn routes_are_served_from_the_checkpoint() {
    let own = testing::ReservedPort::reserve();
    let mut world = FakeCluster::from_yaml(&SHOP.replace("PORT", &own.number().to_string()));
    world.service("web", None, &[echo("known")]);

    let gateway = LiveGateway::start(&world, &[own.number()]);
    let response = send_raw(
        own.number(),
        "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n",
    );
    assert!(response.contains("x-from: known"), "{response}");
    gateway.stop();
}
