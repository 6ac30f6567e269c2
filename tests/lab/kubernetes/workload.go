package main

import (
	"context"
	"crypto/tls"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"k8s.io/apimachinery/pkg/runtime/schema"
	coordination "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	"k8s.io/client-go/util/connrotation"
)

// listTimeout also bounds the number of lists that are under way.
const listTimeout = 10 * time.Second

var allLeases = schema.GroupVersionResource{Group: "coordination.k8s.io", Version: "v1", Resource: "leases"}

// runWorkload runs leaders, and clients that list ConfigMaps at a fixed rate, until ctx ends. Each has its own HTTP/2 connection,
// wherever its balancer sends it. Every second leader also watches all leases on that connection. The command prints a line of JSON when all leaders lead, and these events on standard error:
//
//	served NAME IP         another API server than before has answered this client
//	dial                   a client opens a connection
//	list ok|failed
//	renewal IP SECONDS     an attempt to renew a lease has ended; IP has answered that leader last
//	ping IP SECONDS        an API server has answered an HTTP/2 PING, on a direct connection
//	lost                   a leader has lost its lease. It connects again, as after a restart, and tries to acquire it
//	leaderless COUNT       once a second: the number of leaders without a lease
func runWorkload(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("workload", flag.ExitOnError)
	name := flags.String("name", "", "the `prefix` of the names of the clients and their leases")
	balancers := flags.String("balancers", "", "as for the command leaders; the clients use these `addresses` in turn")
	pinged := flags.String("ping", "none", "the `addresses` of the API servers to ping, separated by commas")
	leaders := flags.Int("leaders", 0, "the number of leaders")
	listers := flags.Int("listers", 0, "the number of clients that list")
	interval := flags.Duration("interval", time.Second, "the time between two lists of one client")
	settings := tlsFlags(flags)
	parse(flags, args)

	addresses := strings.Split(*balancers, ",")
	var leading atomic.Int64
	for index := range *leaders + *listers {
		start := func() *worker {
			return must(newWorker(fmt.Sprintf("%s-%d", *name, index), addresses[index%len(addresses)], *settings))
		}
		if index < *leaders {
			go func() {
				for ctx.Err() == nil {
					start().lead(ctx, index%2 == 0, &leading)
				}
			}()
			time.Sleep(retryPeriod / time.Duration(*leaders))
		} else {
			go start().keepListing(ctx, *interval)
		}
	}
	if *pinged != "none" {
		for address := range strings.SplitSeq(*pinged, ",") {
			go keepPinging(ctx, address, *settings)
		}
	}

	hasStarted := false
	for range time.Tick(time.Second) {
		leaderless := int64(*leaders) - leading.Load()
		report("leaderless", leaderless)
		if !hasStarted && leaderless == 0 {
			hasStarted = true
			fmt.Println(`{"ready":"workload"}`)
		}
		if ctx.Err() != nil {
			break
		}
	}
	return nil
}

func report(words ...any) { fmt.Fprintln(os.Stderr, words...) }

// worker is a leader or a client that lists.
type worker struct {
	name   string
	config *rest.Config
	dialer *connrotation.Dialer
	next   http.RoundTripper
	// The address of the API server that has answered last.
	server atomic.Value
}

func newWorker(name, balancer string, settings rest.TLSClientConfig) (*worker, error) {
	config := configFor(balancer, settings)
	dial := config.Dial
	dialer := connrotation.NewDialer(func(ctx context.Context, network, address string) (net.Conn, error) {
		report("dial")
		return dial(ctx, network, address)
	})
	config.Dial = dialer.DialContext
	next, err := rest.TransportFor(config)
	return &worker{name: name, config: config, dialer: dialer, next: next}, err
}

func (client *worker) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := client.next.RoundTrip(request)
	if err == nil {
		if server := serverOf(response); client.server.Swap(server) != server {
			report("served", client.name, server)
		}
	}
	return response, err
}

// lead returns when the lease is lost, and closes the client's connections.
func (client *worker) lead(ctx context.Context, watches bool, leading *atomic.Int64) {
	defer client.dialer.CloseAll()
	leases := must(coordination.NewForConfigAndClient(client.config, &http.Client{Transport: client, Timeout: client.config.Timeout}))
	leaderelection.RunOrDie(ctx, electionFor(timedLock{leaseLock(client.name, leases), client}, leaderelection.LeaderCallbacks{
		OnStartedLeading: func(ctx context.Context) {
			leading.Add(1)
			if watches {
				watcher := leaderClient{config: client.config, http: &http.Client{Transport: client}}
				watcher.inform(ctx, allLeases, "", make(chan struct{}, 1))
			}
		},
		OnStoppedLeading: func() {
			leading.Add(-1)
			report("lost")
		},
	}))
}

// timedLock reports the duration of each renewal.
type timedLock struct {
	resourcelock.Interface
	client *worker
}

func (lock timedLock) Update(ctx context.Context, record resourcelock.LeaderElectionRecord) error {
	began := time.Now()
	err := lock.Interface.Update(ctx, record)
	report("renewal", lock.client.server.Load(), time.Since(began).Seconds())
	return err
}

// keepListing does not wait for one list before it begins the next, so a slow API server does not lower the rate.
func (client *worker) keepListing(ctx context.Context, interval time.Duration) {
	time.Sleep(rand.N(interval))
	for range time.Tick(interval) {
		go func() {
			if client.list(ctx) {
				report("list ok")
			} else {
				report("list failed")
			}
		}()
	}
}

func (client *worker) list(ctx context.Context) bool {
	url := client.config.Host + "/api/v1/namespaces/default/configmaps?resourceVersion=0"
	request := must(http.NewRequestWithContext(ctx, http.MethodGet, url, nil))
	// With this header set by hand, the client does not decompress, and leaves the machine's CPU to the API servers.
	request.Header.Set("Accept-Encoding", "gzip")
	response, err := (&http.Client{Transport: client, Timeout: listTimeout}).Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	_, err = io.Copy(io.Discard, response.Body)
	return err == nil && response.StatusCode == http.StatusOK
}

// keepPinging connects again after a failure, because an API server closes a connection without requests after 90 s.
func keepPinging(ctx context.Context, address string, settings rest.TLSClientConfig) {
	config := must(rest.TLSConfigFor(&rest.Config{TLSClientConfig: settings}))
	config.NextProtos = []string{"h2"}
	ip, _, _ := net.SplitHostPort(address)
	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		stream, err := tls.Dial("tcp", address, config)
		if err != nil {
			continue
		}
		connection, err := new(http2.Transport).NewClientConn(stream)
		for ; err == nil; time.Sleep(time.Second) {
			began := time.Now()
			if err = connection.Ping(ctx); err == nil {
				report("ping", ip, time.Since(began).Seconds())
			}
		}
		stream.Close()
	}
}
