package main

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/gorilla/websocket"
	"k8s.io/client-go/rest"
)

const (
	v4 = "v4.channel.k8s.io"
	v5 = "v5.channel.k8s.io"
	// In version 5, a message on this channel ends the channel that it names.
	closeChannel = 255
)

// A plain WebSocket, as clients in other languages use it. Write errors are ignored: the next read reports them.
type socket struct {
	*websocket.Conn
	hasChannels bool
	// By message type and channel. Message boundaries are not compared.
	received map[string][]byte
}

func (s *socket) isBase64() bool {
	return strings.Contains(s.Subprotocol(), "base64")
}

func (s *socket) send(channel byte, data []byte) {
	for chunk := range slices.Chunk(data, 32<<10) {
		if s.isBase64() {
			_ = s.WriteMessage(websocket.TextMessage, base64.StdEncoding.AppendEncode([]byte{'0' + channel}, chunk))
		} else {
			_ = s.WriteMessage(websocket.BinaryMessage, append([]byte{channel}, chunk...))
		}
	}
}

func (s *socket) sendClose() {
	_ = s.WriteMessage(websocket.CloseMessage, websocket.FormatCloseMessage(websocket.CloseNormalClosure, ""))
}

func (s *socket) receive() ([]byte, error) {
	kind, data, err := s.ReadMessage()
	if err != nil {
		return nil, err
	}
	key := map[int]string{websocket.TextMessage: "text", websocket.BinaryMessage: "binary"}[kind]
	if s.hasChannels {
		key, data = fmt.Sprint(key, " ", data[0]%'0'), data[1:]
	}
	if s.isBase64() {
		data = must(base64.StdEncoding.AppendDecode(nil, data))
	}
	s.received[key] = append(s.received[key], data...)
	return s.received[key], nil
}

func (s *socket) receiveUntil(text string) {
	for {
		if data, err := s.receive(); err != nil || strings.Contains(string(data), text) {
			return
		}
	}
}

// Connects, runs act if there is one, and reads to the end.
func converse(path, protocol string, act func(*socket)) string {
	target := address(path)
	target.Scheme = "wss"
	tls := must(rest.TLSConfigFor(config))
	// Upstream takes each fragment for a message, so the buffer must hold the largest one.
	dialer := websocket.Dialer{TLSClientConfig: tls, WriteBufferSize: 64 << 10, Subprotocols: strings.Fields(protocol)}
	connection, response, err := dialer.Dial(target.String(), http.Header{"Origin": {config.Host}})
	if errors.Is(err, websocket.ErrBadHandshake) {
		return fmt.Sprint(response.StatusCode, " ", summarize(must(io.ReadAll(response.Body))))
	} else if err != nil {
		return err.Error()
	}
	defer connection.Close()
	hasChannels := !strings.Contains(path, "/log") && !strings.Contains(path, "watch=")
	s := &socket{connection, hasChannels, map[string][]byte{}}
	if act != nil {
		act(s)
	}
	for err == nil {
		_, err = s.receive()
	}
	parts := []string{"101 " + s.Subprotocol()}
	for _, key := range slices.Sorted(maps.Keys(s.received)) {
		parts = append(parts, key+": "+summarize(s.received[key]))
	}
	return strings.Join(append(parts, err.Error()), "; ")
}

func recordSocket(name, path, protocol string, act func(*socket)) {
	record(fmt.Sprintf("WebSocket [%s] %s", protocol, name), func() string { return converse(path, protocol, act) })
}

func pause(*socket) {
	time.Sleep(readerPause)
}

func webSocketExecCases() {
	for _, protocol := range []string{v5, v4, "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io", "", "unknown", "unknown " + v4} {
		recordSocket("exit code", shell("echo out; echo err >&2; exit 3"), protocol, nil)
		recordSocket("input", shell("head -n 1")+"&stdin=true", protocol, func(s *socket) { s.send(0, []byte("line\n")) })
	}
	recordSocket("half-close", shell("md5sum")+"&stdin=true", v5, func(s *socket) {
		s.send(0, largeInput)
		s.send(closeChannel, []byte{0})
	})
	for _, protocol := range []string{v4, v5} {
		for name, path := range failures {
			recordSocket(name, path, protocol, nil)
		}
		recordSocket("signal", shell("kill -9 $$"), protocol, nil)
		recordSocket("slow reader", shell(largeOutput), protocol, pause)
		recordSocket("close", shell("echo ready; sleep 600"), protocol, func(s *socket) {
			s.receiveUntil("ready\n")
			s.sendClose()
		})
		recordSocket("ping, empty message and unknown channel", shell("head -n 1")+"&stdin=true", protocol, func(s *socket) {
			s.SetPongHandler(func(data string) error {
				s.send(0, []byte(data))
				return nil
			})
			_ = s.WriteMessage(websocket.BinaryMessage, nil)
			s.send(9, []byte("ignored\n"))
			_ = s.WriteMessage(websocket.PingMessage, []byte("pong\n"))
		})
		// containerd may lose a terminal's last output, so only the exit code shows the size.
		resized := shell(`until [ "$(stty size 2>&1)" = "31 101" ]; do sleep 0.1; done`) + "&stdin=true&tty=true"
		recordSocket("resize", resized, protocol, func(s *socket) { s.send(4, []byte(`{"Width":101,"Height":31}`)) })
	}
	record("WebSocket beside stalled readers", func() string {
		const readers = 40
		connected, finished := make(chan bool, readers), make(chan bool)
		defer close(finished)
		for range readers {
			go converse(shell("head -c 50000000 /dev/zero"), v4, func(s *socket) {
				connected <- true
				<-finished
				s.Close()
			})
			<-connected
		}
		time.Sleep(readerPause)
		return converse(shell("echo out"), v4, nil)
	})
	record("WebSocket upload that ends with a close", func() string {
		converse(shell("cat >/tmp/part; mv /tmp/part /tmp/upload")+"&stdin=true", v4, func(s *socket) {
			s.send(0, largeInput)
			s.sendClose()
		})
		return converse(shell("until [ -e /tmp/upload ]; do sleep 0.1; done; md5sum /tmp/upload"), v4, nil)
	})
}

func webSocketLogAndWatchCases() {
	for _, protocol := range []string{"binary.k8s.io", "base64.binary.k8s.io", "", "unknown"} {
		recordSocket("log", "pods/running/log", protocol, nil)
	}
	recordSocket("log, close", "pods/running/log?follow=true", "", func(s *socket) {
		s.receiveUntil("started\n")
		s.sendClose()
	})
	for _, path := range []string{
		"pods/unknown/log",
		"pods/unscheduled/log",
		"pods/waiting/log",
		"pods/running/log?previous=true",
		"pods/running/log?tailLines=-1",
		"podtemplates?watch=true&timeoutSeconds=1",
		"podtemplates?watch=true&fieldSelector=unknown%3Dx",
	} {
		recordSocket(path, path, "", nil)
	}
	recordSocket("watch", "podtemplates?watch=true&timeoutSeconds=1", "unknown", nil)
	recordSocket("watch, close", "podtemplates?watch=true", "", (*socket).sendClose)
}

func webSocketPortCases() {
	const forward = "pods/running/portforward?ports="
	for _, protocol := range []string{v4, "v4.base64.channel.k8s.io", ""} {
		recordSocket("port, close", forward+echoPort, protocol, func(s *socket) {
			s.send(0, []byte("line\n"))
			s.receiveUntil("line\n")
			s.sendClose()
		})
	}
	recordSocket("port, slow reader", forward+largePort, v4, pause)
	for _, path := range []string{forward + closedPort, forward + "0", forward + "x", "pods/unscheduled/portforward?ports=1"} {
		recordSocket(path, path, v4, nil)
	}
}
