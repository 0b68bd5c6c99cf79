//! Maps request paths to the node subresources used for authorization; access to any one is enough.

pub(super) fn is_below(path: &str, root: &str) -> bool {
    path.strip_prefix(root)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The subresources of `nodes`, the narrowest first.
pub(super) fn subresources(path: &str) -> &'static [&'static str] {
    let below = |root| is_below(path, root);
    match () {
        () if below("/stats") => &["stats"],
        () if below("/metrics") => &["metrics"],
        () if below("/logs") => &["log"],
        () if below("/checkpoint") => &["checkpoint"],
        () if below("/pods") || below("/runningpods") => &["pods", "proxy"],
        () if below("/healthz") => &["healthz", "proxy"],
        () if below("/statusz") => &["statusz"],
        () if below("/configz") || below("/flagz") => &["configz", "proxy"],
        () => &["proxy"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_metrics_and_pods_have_their_own_subresources() {
        for (path, expected) in [
            ("/metrics", &["metrics"][..]),
            ("/metrics/resource", &["metrics"]),
            ("/metricsx", &["proxy"]),
            ("/stats/summary", &["stats"]),
            ("/pods/", &["pods", "proxy"]),
            ("/configz", &["configz", "proxy"]),
            ("/run/a/b/c", &["proxy"]),
        ] {
            assert_eq!(subresources(path), expected, "{path}");
        }
    }
}
