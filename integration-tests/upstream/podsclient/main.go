// Podsclient calls each method of the kubelet's Pods API on the socket in its argument, and prints a line per result.
// It ends after the first deletion.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	core "k8s.io/api/core/v1"
	pods "k8s.io/kubelet/pkg/apis/pods/v1alpha1"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func show(label string, message []byte) (uid string) {
	var pod core.Pod
	if err := pod.Unmarshal(message); err != nil {
		log.Fatal(err)
	}
	fmt.Println(label, pod.Name, pod.Status.Phase)
	return string(pod.UID)
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	client := pods.NewPodsClient(must(grpc.NewClient("unix://"+os.Args[1], plain)))
	for _, message := range must(client.ListPods(ctx, &pods.ListPodsRequest{})).Pods {
		show("get", must(client.GetPod(ctx, &pods.GetPodRequest{PodUID: show("list", message)})).Pod)
	}
	_, err := client.GetPod(ctx, &pods.GetPodRequest{PodUID: "missing"})
	fmt.Println(status.Code(err))
	events := must(client.WatchPods(ctx, &pods.WatchPodsRequest{}))
	for {
		event := must(events.Recv())
		show(event.Type.String(), event.Pod)
		if event.Type == pods.EventType_DELETED {
			return
		}
	}
}
