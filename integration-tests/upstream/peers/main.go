// Peers serves an external JWT signer and an OpenTelemetry collector on one Unix socket, with the official definitions
// of both APIs. It prints each span that it receives as a line of JSON. Each line on standard input rotates the signing
// key, and the end of the input ends the program.
package main

import (
	"bufio"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"log"
	"net"
	"os"
	"sync"

	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	externaljwt "k8s.io/externaljwt/apis/v1"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

type signer struct {
	externaljwt.UnimplementedExternalJWTSignerServer
	mutex sync.Mutex
	keys  []*rsa.PrivateKey
}

func (s *signer) rotate() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.keys = append(s.keys, must(rsa.GenerateKey(rand.Reader, 2048)))
}

func (s *signer) Sign(_ context.Context, request *externaljwt.SignJWTRequest) (*externaljwt.SignJWTResponse, error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	newest := len(s.keys) - 1
	encode := base64.RawURLEncoding.EncodeToString
	header := encode(fmt.Appendf(nil, `{"alg":"RS256","kid":"key-%d","typ":"JWT"}`, newest))
	digest := sha256.Sum256([]byte(header + "." + request.Claims))
	signature := must(rsa.SignPKCS1v15(nil, s.keys[newest], crypto.SHA256, digest[:]))
	return &externaljwt.SignJWTResponse{Header: header, Signature: encode(signature)}, nil
}

// FetchKeys publishes only the newest key. The others still verify.
func (s *signer) FetchKeys(context.Context, *externaljwt.FetchKeysRequest) (*externaljwt.FetchKeysResponse, error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	response := &externaljwt.FetchKeysResponse{RefreshHintSeconds: 3600}
	for index, key := range s.keys {
		response.Keys = append(response.Keys, &externaljwt.Key{
			KeyId:                    fmt.Sprint("key-", index),
			Key:                      must(x509.MarshalPKIXPublicKey(key.Public())),
			ExcludeFromOidcDiscovery: index < len(s.keys)-1,
		})
	}
	return response, nil
}

func (*signer) Metadata(context.Context, *externaljwt.MetadataRequest) (*externaljwt.MetadataResponse, error) {
	return &externaljwt.MetadataResponse{MaxTokenExpirationSeconds: 7200}, nil
}

type traces struct {
	collector.UnimplementedTraceServiceServer
}

func (traces) Export(_ context.Context, request *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	for _, resource := range request.ResourceSpans {
		for _, scope := range resource.ScopeSpans {
			for _, span := range scope.Spans {
				fmt.Printf(`{"resource":%s,"span":%s}`+"\n", must(protojson.Marshal(resource.Resource)), must(protojson.Marshal(span)))
			}
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

func main() {
	keys, server := &signer{}, grpc.NewServer()
	externaljwt.RegisterExternalJWTSignerServer(server, keys)
	collector.RegisterTraceServiceServer(server, traces{})
	listener := must(net.Listen("unix", os.Args[1]))
	go server.Serve(listener)
	for input, more := bufio.NewScanner(os.Stdin), true; more; more = input.Scan() {
		keys.rotate()
		fmt.Println("ready")
	}
}
