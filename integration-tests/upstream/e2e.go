//go:build e2e

// Package upstream keeps the dependencies of the e2e suite in go.mod. A tool directive cannot name a test package.
package upstream

import _ "k8s.io/kubernetes/test/e2e"
