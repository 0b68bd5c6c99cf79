//! Heap allocations of the hottest requests. Unlike CPU time, they do not depend on the machine.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

use ::http::Method;
use serde_json::{Value, json};

use crate::TestApiServer;

thread_local! {
    static COUNT: Cell<usize> = const { Cell::new(0) };
    pub(super) static LARGEST_ALLOCATION: Cell<usize> = const { Cell::new(0) };
}

/// Unoptimized, counting takes a tenth of the CPU time of every other test in this binary.
pub(super) static IS_COUNTING: AtomicBool = AtomicBool::new(false);

struct CountingAllocator;

// SAFETY: it passes each call on to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if IS_COUNTING.load(Ordering::Relaxed) {
            COUNT.set(COUNT.get() + 1);
            LARGEST_ALLOCATION.set(LARGEST_ALLOCATION.get().max(layout.size()));
        }
        // SAFETY: the caller's contract is the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller's contract is the same.
        unsafe { System.dealloc(block, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The server, with the in-memory store, and the client both run on this thread, and both count.
#[tokio::test(flavor = "current_thread")]
async fn hottest_requests_keep_their_allocation_counts() {
    type Body = fn(usize) -> Value;
    const JSON: &str = "application/json";
    const STRATEGIC: &str = "application/strategic-merge-patch+json";
    let (server, admin) = TestApiServer::start().await;
    let (core, leases) = (
        "/api/v1/namespaces/default",
        "/apis/coordination.k8s.io/v1/namespaces/default/leases",
    );
    for path in [&format!("{core}/serviceaccounts"), leases] {
        admin.create(path, json!({"metadata": {"name": "default"}})).await;
    }
    let pod = |i| {
        let container = json!({"name": "web", "image": "web", "ports": [{"containerPort": 80}], "resources": {"requests": {"cpu": "1"}}});
        json!({"metadata": {"name": format!("p{i}"), "labels": {"app": "web"}}, "spec": {"containers": [container]}})
    };
    let status =
        |i| json!({"status": {"conditions": [{"type": "Ready", "status": "False", "message": format!("{i}")}]}});
    let renewal = |i| json!({"spec": {"renewTime": format!("2026-01-01T00:00:{i}.000000Z")}});
    let map = |i| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}, "data": {"a": format!("{}", i % 2)}});
    let requests: [(_, _, _, Body, usize); 5] = [
        (Method::POST, format!("{core}/pods"), JSON, pod, 1030),
        (Method::GET, format!("{core}/pods/p10"), "", |_| Value::Null, 563),
        (
            Method::PATCH,
            format!("{core}/pods/p10/status"),
            STRATEGIC,
            status,
            1374,
        ),
        (Method::PATCH, format!("{leases}/default"), STRATEGIC, renewal, 521),
        (
            Method::PATCH,
            format!("{core}/configmaps/m"),
            "application/apply-patch+yaml",
            map,
            636,
        ),
    ];
    let mut changed = Vec::new();
    IS_COUNTING.store(true, Ordering::Relaxed);
    for (method, path, content_type, body, expected) in requests {
        let mut counts = Vec::new();
        for i in 10..60 {
            let (path, body, before) = (format!("{path}?fieldManager=test"), body(i), COUNT.get());
            let (code, response) = admin.call(method.clone(), &path, content_type, body).await;
            counts.push(COUNT.get() - before);
            assert!(code.is_success(), "{path}: {response}");
        }
        // The first request finds another state, and background tasks add to some.
        let count = *counts[1..].iter().min().unwrap();
        if count.abs_diff(expected) > expected / 20 {
            changed.push(format!("{method} {path}: {count}, expected {expected}"));
        }
    }
    assert!(
        changed.is_empty(),
        "find the cause of an increase, or record a decrease: {changed:#?}"
    );
    server.stop().await;
}
