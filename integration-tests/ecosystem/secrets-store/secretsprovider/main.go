// Secretsprovider is a provider for the Secrets Store CSI driver. It returns as files what the kubelet passed to the
// driver: the volume's attributes and each key of its nodePublishSecretRef.
package main

import (
	"context"
	"encoding/json"
	"log"
	"net"
	"os"

	"google.golang.org/grpc"
	api "sigs.k8s.io/secrets-store-csi-driver/provider/v1alpha1"
)

type provider struct {
	api.UnimplementedCSIDriverProviderServer
}

func (*provider) Mount(_ context.Context, request *api.MountRequest) (*api.MountResponse, error) {
	files := map[string]string{"attributes": request.Attributes}
	if err := json.Unmarshal([]byte(request.Secrets), &files); err != nil {
		return nil, err
	}
	response := &api.MountResponse{}
	for name, content := range files {
		response.Files = append(response.Files, &api.File{Path: name, Mode: 0o644, Contents: []byte(content)})
		response.ObjectVersion = append(response.ObjectVersion, &api.ObjectVersion{Id: name, Version: "1"})
	}
	return response, nil
}

func main() {
	listener, err := net.Listen("unix", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer()
	api.RegisterCSIDriverProviderServer(server, &provider{})
	log.Fatal(server.Serve(listener))
}
