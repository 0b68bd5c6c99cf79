package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"time"

	"k8s.io/apimachinery/pkg/util/httpstream"
	"k8s.io/client-go/tools/portforward"
	"k8s.io/client-go/tools/remotecommand"
	"k8s.io/client-go/transport/spdy"
)

// Blocks its first write for the time of pause.
type slowBuffer struct {
	pause time.Duration
	data  []byte
}

func (b *slowBuffer) Write(data []byte) (int, error) {
	time.Sleep(b.pause)
	b.pause = 0
	b.data = append(b.data, data...)
	return len(data), nil
}

func execute(protocol, path string, pause time.Duration) string {
	target := address(path)
	transport, upgrader, err := spdy.RoundTripperFor(config)
	executor := must(remotecommand.NewSPDYExecutorForProtocols(must(transport, err), upgrader, "POST", target, protocol))
	stdout, stderr := &slowBuffer{pause: pause}, &slowBuffer{}
	options := remotecommand.StreamOptions{Stdout: stdout}
	if target.Query().Has("stderr") {
		options.Stderr = stderr
	}
	if target.Query().Has("stdin") {
		options.Stdin = bytes.NewReader(largeInput)
	}
	err = executor.StreamWithContext(context.Background(), options)
	return fmt.Sprintf("stdout: %s; stderr: %s; error: %v", summarize(stdout.data), summarize(stderr.data), err)
}

func executorCases() {
	run := func(name, protocol, path string, pause time.Duration) {
		record(fmt.Sprintf("SPDY [%s] %s", protocol, name), func() string { return execute(protocol, path, pause) })
	}
	for _, protocol := range []string{v4, "v3.channel.k8s.io"} {
		run("exit code", protocol, shell("echo out; echo err >&2; exit 3"), 0)
		run("half-close", protocol, shell("md5sum")+"&stdin=true", 0)
	}
	for name, path := range failures {
		run(name, v4, path, 0)
	}
	run("slow reader", v4, shell(largeOutput), readerPause)
}

// Forwards one connection. With input, it sends that and ends its half.
func forward(dialer httpstream.Dialer, port, input string, pause time.Duration) string {
	connection, _, err := dialer.Dial(portforward.PortForwardProtocolV1Name)
	if err != nil {
		return err.Error()
	}
	defer connection.Close()
	var streams []httpstream.Stream
	for _, kind := range []string{"error", "data"} {
		stream, err := connection.CreateStream(http.Header{"Streamtype": {kind}, "Port": {port}, "Requestid": {"0"}})
		if err != nil {
			return err.Error()
		}
		streams = append(streams, stream)
	}
	failure := make(chan []byte)
	go func() { failure <- must(io.ReadAll(streams[0])) }()
	if input != "" {
		must(io.WriteString(streams[1], input))
		_ = streams[1].Close()
	}
	time.Sleep(pause)
	return fmt.Sprintf("data: %s; error: %s", summarize(must(io.ReadAll(streams[1]))), summarize(<-failure))
}

func portForwardCases() {
	dialers := map[string]func(path string) httpstream.Dialer{
		"SPDY": func(path string) httpstream.Dialer {
			transport, upgrader, err := spdy.RoundTripperFor(config)
			return spdy.NewDialer(upgrader, &http.Client{Transport: must(transport, err)}, "POST", address(path))
		},
		"SPDY in WebSocket": func(path string) httpstream.Dialer {
			return must(portforward.NewSPDYOverWebsocketDialer(address(path), config))
		},
	}
	for transport, dialer := range dialers {
		run := func(name, pod, port, input string, pause time.Duration) {
			record(transport+" port, "+name, func() string { return forward(dialer("pods/"+pod+"/portforward"), port, input, pause) })
		}
		run("half-close", "running", echoPort, "line\n", 0)
		run("slow reader", "running", largePort, "", readerPause)
		run("refused", "running", closedPort, "", 0)
		run("invalid", "running", "0", "", 0)
		run("pending pod", "waiting", closedPort, "", 0)
		run("unknown pod", "unknown", echoPort, "", 0)
		run("unscheduled pod", "unscheduled", echoPort, "", 0)
	}
}
