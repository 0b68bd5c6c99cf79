"""`make conformance`: upstream's e2e suite against a local cluster."""
