// Streamclient opens WebSocket and SPDY streams through the API server of the kubeconfig in its first argument, to the
// pods in the namespace in its second. It prints what it observed in each case, as one JSON object.
package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"log"
	"net/url"
	"os"
	"regexp"
	"strings"
	"time"

	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

const (
	caseTimeout = 60 * time.Second
	// How long a slow reader waits before its first read.
	readerPause = 3 * time.Second
	// Its 23 MB fill every buffer between the container and the client.
	largeOutput = "seq 3000000"
	echoPort    = "7000"
	largePort   = "7001"
	closedPort  = "7002"
)

var (
	config     *rest.Config
	namespace  string
	results    = map[string]string{}
	largeInput = []byte(strings.Repeat("0123456789", 500_000))
	// The IDs of containers, execs and network namespaces.
	identifier = regexp.MustCompile(`[0-9a-f]{64}|[0-9a-f-]{36,}`)
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func record(name string, observe func() string) {
	observed := make(chan string, 1)
	go func() { observed <- observe() }()
	select {
	case text := <-observed:
		results[name] = identifier.ReplaceAllString(strings.ReplaceAll(text, namespace, "NAMESPACE"), "ID")
	case <-time.After(caseTimeout):
		log.Fatalf("%s: timed out in %s", name, namespace)
	}
}

func summarize(data []byte) string {
	if len(data) > 2000 {
		return fmt.Sprintf("%d bytes with hash %.8x", len(data), sha256.Sum256(data))
	}
	var object map[string]any
	if json.Unmarshal(data, &object) == nil {
		return string(must(json.Marshal(object)))
	}
	return fmt.Sprintf("%q", data)
}

// The URL of a path below the namespace.
func address(path string) *url.URL {
	return must(url.Parse(config.Host + "/api/v1/namespaces/" + namespace + "/" + path))
}

func shell(script string) string {
	return "pods/running/exec?stdout=true&stderr=true&" + url.Values{"command": {"sh", "-c", script}}.Encode()
}

// Requests that fail before or after the upgrade.
var failures = map[string]string{
	"unknown pod":        "pods/unknown/exec?stdout=true&command=true",
	"unknown container":  "pods/running/exec?stdout=true&command=true&container=unknown",
	"unscheduled pod":    "pods/unscheduled/exec?stdout=true&command=true",
	"waiting container":  "pods/waiting/exec?stdout=true&command=true",
	"no streams":         "pods/running/exec?command=true",
	"no command":         "pods/running/exec?stdout=true",
	"unknown program":    "pods/running/exec?stdout=true&command=/unknown",
	"attach, no streams": "pods/running/attach",
	"attach, waiting":    "pods/waiting/attach?stdout=true",
}

func main() {
	config = must(clientcmd.BuildConfigFromFlags("", os.Args[1]))
	namespace = os.Args[2]
	webSocketExecCases()
	webSocketLogAndWatchCases()
	webSocketPortCases()
	executorCases()
	portForwardCases()
	fmt.Println(string(must(json.Marshal(results))))
}
