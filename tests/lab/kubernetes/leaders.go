package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	coordination "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

// The defaults of Kubernetes' controllers and of controller-runtime.
const (
	leaseDuration = 15 * time.Second
	renewDeadline = 10 * time.Second
	retryPeriod   = 2 * time.Second
)

// maxConnections limits the search for connections that reach each API server.
const maxConnections = 400

// leaderClient has one HTTP/2 connection of its own, as a controller in a process of its own does.
type leaderClient struct {
	config *rest.Config
	http   *http.Client
}

// runLeaders holds leases with client-go's leader election until ctx ends. It prints a line of JSON when it holds all leases, and
// a line on standard error for each lease that it loses. A lost lease is not acquired again, because a controller exits then.
func runLeaders(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("leaders", flag.ExitOnError)
	name := flags.String("name", "", "the `prefix` of the names of the leases")
	balancers := flags.String("balancers", "", "the `addresses` that lead to the API servers, separated by commas")
	apiServers := flags.Int("apiservers", 3, "the number of API servers, each with a certificate of its own")
	each := flags.Int("each", 3, "the number of leaders on each API server")
	tls := rest.TLSClientConfig{ServerName: "kubernetes"}
	flags.StringVar(&tls.CAFile, "ca", "", "a PEM `file` with the CA of the API servers")
	flags.StringVar(&tls.CertFile, "cert", "", "a PEM `file` with the client's certificate")
	flags.StringVar(&tls.KeyFile, "key", "", "a PEM `file` with the client's private key")
	parse(flags, args)

	clients, err := spread(strings.Split(*balancers, ","), tls, *apiServers, *each)
	if err != nil {
		return err
	}
	acquired := make(chan struct{}, len(clients))
	for index, client := range clients {
		go client.lead(ctx, fmt.Sprintf("%s-%d", *name, index), acquired)
		// The renewals on each API server are evenly distributed over the period.
		time.Sleep(retryPeriod / time.Duration(len(clients)))
	}
	for range clients {
		select {
		case <-acquired:
		case <-ctx.Done():
			return nil
		}
	}
	fmt.Println(`{"ready":"leaders"}`)
	<-ctx.Done()
	return nil
}

// spread connects through the balancers in turn, until each API server has the same number of clients. Otherwise chance would decide
// how many leaders a fault hits. Neighbours in the result are connected to different API servers.
func spread(balancers []string, tls rest.TLSClientConfig, apiServers, each int) ([]leaderClient, error) {
	byServer := map[string][]leaderClient{}
	for attempt, missing := 0, apiServers*each; missing > 0; attempt++ {
		if attempt == maxConnections {
			return nil, fmt.Errorf("after %d connections, %d leaders still have no place on an API server", attempt, missing)
		}
		if attempt > maxConnections/10 {
			// A balancer may avoid an API server for some seconds after its start.
			time.Sleep(100 * time.Millisecond)
		}
		client, server, err := connect(balancers[attempt%len(balancers)], tls)
		if err != nil {
			// On a busy machine, a balancer with short health checks ends connections to healthy API servers.
			fmt.Fprintln(os.Stderr, err)
		} else if len(byServer[server]) < each {
			byServer[server] = append(byServer[server], client)
			missing--
		} else {
			// The connection stays open for now, so that a balancer that counts connections chooses another API server.
			defer utilnet.CloseIdleConnectionsFor(client.http.Transport)
		}
	}
	var clients []leaderClient
	servers := slices.Collect(maps.Values(byServer))
	for index := range each {
		for _, onServer := range servers {
			clients = append(clients, onServer[index])
		}
	}
	return clients, nil
}

// connect opens a connection, and returns the certificate of the API server that it has reached.
func connect(balancer string, tls rest.TLSClientConfig) (leaderClient, string, error) {
	config := &rest.Config{
		Host:            "https://" + balancer,
		TLSClientConfig: tls,
		// As in resourcelock.NewFromKubeconfig: a request that hangs leaves time for a second request.
		Timeout: renewDeadline / 2,
		// Leases are custom resources here, which have no protobuf.
		ContentConfig: rest.ContentConfig{ContentType: "application/json"},
		// client-go's own dialer. Clients without this field would share one connection.
		Dial: (&net.Dialer{Timeout: 30 * time.Second, KeepAlive: 30 * time.Second}).DialContext,
	}
	client, err := rest.HTTPClientFor(config)
	if err != nil {
		return leaderClient{}, "", err
	}
	response, err := client.Get(config.Host + "/livez/ping")
	if err != nil {
		return leaderClient{}, "", err
	}
	defer response.Body.Close()
	if response.ProtoMajor != 2 {
		return leaderClient{}, "", fmt.Errorf("%s answers with %s instead of HTTP/2", balancer, response.Proto)
	}
	return leaderClient{config, client}, string(response.TLS.PeerCertificates[0].Raw), nil
}

func (client leaderClient) lead(ctx context.Context, name string, acquired chan<- struct{}) {
	leases, err := coordination.NewForConfigAndClient(client.config, client.http)
	if err != nil {
		panic(err)
	}
	leaderelection.RunOrDie(ctx, leaderelection.LeaderElectionConfig{
		Lock: &resourcelock.LeaseLock{
			LeaseMeta:  meta.ObjectMeta{Namespace: "default", Name: name},
			Client:     leases,
			LockConfig: resourcelock.ResourceLockConfig{Identity: name},
		},
		LeaseDuration: leaseDuration,
		RenewDeadline: renewDeadline,
		RetryPeriod:   retryPeriod,
		Callbacks: leaderelection.LeaderCallbacks{
			OnStartedLeading: func(context.Context) { acquired <- struct{}{} },
			OnStoppedLeading: func() { fmt.Fprintln(os.Stderr, "lost the lease", name) },
		},
	})
}
