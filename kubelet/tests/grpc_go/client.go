// A grpc-go client that dials a Unix socket by its path, as device plugins and Multus do.
//
// Usage: client SOCKET AUTHORITY [METHOD HEX_REQUEST]...
//
// All calls share one connection. Each prints its status code and its reply in hex.
// AUTHORITY is "default" (grpc-go percent-encodes the path), "raw" (the path as it is,
// as older releases send it) or "scheme" (a unix:// target, which sends "localhost").
package main

import (
	"context"
	"encoding/hex"
	"fmt"
	"log"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Passes encoded messages through, so that the test needs no generated code.
type bytesCodec struct{}

func (bytesCodec) Name() string                  { return "proto" }
func (bytesCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }
func (bytesCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = append([]byte(nil), data...)
	return nil
}

func main() {
	socket, authority, calls := os.Args[1], os.Args[2], os.Args[3:]
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	var connections atomic.Int32
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithBlock(),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			connection, err := (&net.Dialer{}).DialContext(ctx, "unix", socket)
			if err == nil {
				connections.Add(1)
			}
			return connection, err
		}),
	}
	target := socket
	switch authority {
	case "raw":
		options = append(options, grpc.WithAuthority(socket))
	case "scheme":
		target = "unix://" + socket
	}
	connection, err := grpc.DialContext(ctx, target, options...)
	if err != nil {
		log.Fatalf("dial %s: %v", socket, err)
	}
	defer connection.Close()

	for i := 0; i+1 < len(calls); i += 2 {
		request, err := hex.DecodeString(calls[i+1])
		if err != nil {
			log.Fatal(err)
		}
		// A new value in each call fills the HPACK dynamic table, so :authority is evicted and sent again.
		filler := fmt.Sprint(i, strings.Repeat("f", 300))
		var reply []byte
		err = connection.Invoke(metadata.AppendToOutgoingContext(ctx, "filler", filler),
			calls[i], request, &reply, grpc.ForceCodec(bytesCodec{}))
		if err != nil {
			log.Print(err)
		}
		fmt.Printf("%s:%x\n", status.Code(err), reply)
	}
	fmt.Printf("connections:%d\n", connections.Load())
}
