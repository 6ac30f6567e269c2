// kubeprism runs the library behind the KubePrism of Talos, with the constants of Talos, for `simulations bench`.
//
// Usage: kubeprism LISTEN UPSTREAM...
package main

import (
	"log"
	"net/netip"
	"os"
	"time"

	"github.com/siderolabs/go-loadbalancer/controlplane"
	"github.com/siderolabs/go-loadbalancer/upstream"
)

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: kubeprism LISTEN UPSTREAM...")
	}
	listen, err := netip.ParseAddrPort(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	balancer, err := controlplane.NewLoadBalancer(listen.Addr().String(), int(listen.Port()), nil,
		controlplane.WithDialTimeout(15*time.Second),
		controlplane.WithKeepAlivePeriod(30*time.Second),
		controlplane.WithTCPUserTimeout(30*time.Second),
		controlplane.WithHealthCheckOptions(
			upstream.WithHealthcheckInterval(20*time.Second),
			upstream.WithHealthcheckTimeout(15*time.Second),
		),
	)
	if err != nil {
		log.Fatal(err)
	}
	upstreams := make(chan []string, 1)
	upstreams <- os.Args[2:]
	if err := balancer.Start(upstreams); err != nil {
		log.Fatal(err)
	}
	select {}
}
