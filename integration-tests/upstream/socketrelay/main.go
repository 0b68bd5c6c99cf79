// Socketrelay listens on a Unix socket and on a TCP port, and joins one connection of each. The e2e suite runs its DRA
// drivers in its own process, and needs such a relay in a pod so that the kubelet can reach them.
package main

import (
	"flag"
	"io"
	"log"
	"net"
	"os"
	"strings"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func relay(to, from net.Conn) {
	defer to.Close()
	if _, err := io.Copy(to, from); err != nil {
		log.Print(err)
	}
}

func main() {
	socket := flag.String("endpoint", "", "path of the Unix socket")
	address := flag.String("proxy-endpoint", "", "tcp://HOST:PORT")
	flag.Int("v", 0, "the suite passes it; has no effect")
	flag.String("nodeid", "", "the suite passes it; has no effect")
	flag.Parse()
	drivers := must(net.Listen("tcp", strings.TrimPrefix(*address, "tcp://")))
	// An earlier relay may have left its socket.
	_ = os.Remove(*socket)
	kubelets := must(net.Listen("unix", *socket))
	for {
		kubelet, driver := must(kubelets.Accept()), must(drivers.Accept())
		go relay(driver, kubelet)
		go relay(kubelet, driver)
	}
}
