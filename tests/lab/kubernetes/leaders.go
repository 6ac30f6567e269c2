package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	apiruntime "k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/dynamic"
	coordination "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

// The defaults of Kubernetes' controllers and of controller-runtime.
const (
	leaseDuration = 15 * time.Second
	renewDeadline = 10 * time.Second
	retryPeriod   = 2 * time.Second
)

var (
	widgets    = schema.GroupVersionResource{Group: "demo.prismesh.dev", Version: "v1", Resource: "widgets"}
	configMaps = schema.GroupVersionResource{Version: "v1", Resource: "configmaps"}
)

// maxConnections limits the search for connections that reach each API server.
const maxConnections = 400

// leaderClient has one HTTP/2 connection of its own, as a controller in a process of its own does. Its leader election and
// its informers share that connection.
type leaderClient struct {
	config   *rest.Config
	http     *http.Client
	balancer string
}

// runLeaders holds leases with client-go's leader election until ctx ends. It prints a line of JSON when it holds all leases and
// all informers have listed. It prints a line on standard error for each lost lease, failed write, late renewal and relist, and whenever
// another API server answers a leader. A lost lease is not acquired again, and its informers stop, because a controller exits then.
func runLeaders(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("leaders", flag.ExitOnError)
	name := flags.String("name", "", "the `prefix` of the names of the leases")
	balancers := flags.String("balancers", "", "the `addresses` that lead to the API servers, separated by commas; "+
		"ADDRESS@FILE is dialled in the network namespace of that file")
	apiServers := flags.Int("apiservers", 3, "the number of API servers, each with a certificate of its own")
	each := flags.Int("each", 3, "the number of leaders on each API server")
	var only netip.Addr
	flags.TextVar(&only, "only", netip.IPv4Unspecified(), "use only the API server with this `IP`; -each then applies to each balancer")
	watches := flags.Int("watches", 1, "the number of informers of each leader; all but the first watch a ConfigMap, which needs a complete kube-apiserver")
	tls := tlsFlags(flags)
	parse(flags, args)

	var clients []leaderClient
	var err error
	if only.IsUnspecified() {
		clients, err = spread(strings.Split(*balancers, ","), *tls, *apiServers, *each)
	} else {
		clients, err = gather(strings.Split(*balancers, ","), *tls, only.String(), *each)
	}
	if err != nil {
		return err
	}
	// Each client reports its lease and the first list of each informer.
	ready := make(chan struct{}, (1+*watches)*len(clients))
	for index, client := range clients {
		go client.lead(ctx, fmt.Sprintf("%s-%d", *name, index), *watches, ready)
		// The renewals on each API server are evenly distributed over the period.
		time.Sleep(retryPeriod / time.Duration(len(clients)))
	}
	for range cap(ready) {
		select {
		case <-ready:
		case <-ctx.Done():
			return nil
		}
	}
	fmt.Println(`{"ready":"leaders"}`)
	<-ctx.Done()
	return nil
}

// tlsFlags defines the flags for the certificates of a client.
func tlsFlags(flags *flag.FlagSet) *rest.TLSClientConfig {
	tls := &rest.TLSClientConfig{ServerName: "kubernetes"}
	flags.StringVar(&tls.CAFile, "ca", "", "a PEM `file` with the CA of the API servers")
	flags.StringVar(&tls.CertFile, "cert", "", "a PEM `file` with the client's certificate")
	flags.StringVar(&tls.KeyFile, "key", "", "a PEM `file` with the client's private key")
	return tls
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

// gather connects through each balancer until that many of its clients have reached one API server.
func gather(balancers []string, tls rest.TLSClientConfig, wanted string, each int) ([]leaderClient, error) {
	var clients []leaderClient
	for attempt := 0; len(clients) < each*len(balancers); attempt++ {
		if attempt == maxConnections {
			return nil, fmt.Errorf("after %d connections, only %d leaders have reached %s", attempt, len(clients), wanted)
		}
		client, server, err := connect(balancers[len(clients)%len(balancers)], tls)
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
		} else if server == wanted {
			clients = append(clients, client)
		} else {
			// As in spread, the connection stays open for now.
			defer utilnet.CloseIdleConnectionsFor(client.http.Transport)
		}
	}
	return clients, nil
}

// configFor configures a client that shares its connection with no other.
func configFor(balancer string, tls rest.TLSClientConfig) *rest.Config {
	address, namespace, _ := strings.Cut(balancer, "@")
	return &rest.Config{
		Host:            "https://" + address,
		TLSClientConfig: tls,
		// As in resourcelock.NewFromKubeconfig: a request that hangs leaves time for a second request.
		Timeout: renewDeadline / 2,
		// Leases are custom resources here, which have no protobuf.
		ContentConfig: rest.ContentConfig{ContentType: "application/json"},
		// Clients without this field would share one connection.
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if namespace != "" {
				defer enter(namespace)()
			}
			// client-go's own dialer.
			return (&net.Dialer{Timeout: 30 * time.Second, KeepAlive: 30 * time.Second}).DialContext(ctx, network, address)
		},
	}
}

// connect opens a connection, and returns the address of the API server that it has reached.
func connect(balancer string, tls rest.TLSClientConfig) (leaderClient, string, error) {
	config := configFor(balancer, tls)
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
	return leaderClient{config, client, balancer}, serverOf(response), nil
}

// enter moves the calling goroutine into the network namespace of a file, until it calls the result.
func enter(namespace string) (leave func()) {
	move := func(file *os.File) {
		defer file.Close()
		if err := unix.Setns(int(file.Fd()), unix.CLONE_NEWNET); err != nil {
			panic(err)
		}
	}
	runtime.LockOSThread()
	own := must(os.Open("/proc/thread-self/ns/net"))
	move(must(os.Open(namespace)))
	return func() {
		move(own)
		runtime.UnlockOSThread()
	}
}

func (client leaderClient) lead(ctx context.Context, name string, watches int, ready chan<- struct{}) {
	leases := must(coordination.NewForConfigAndClient(client.config, &http.Client{
		Transport: &reportingTransport{next: client.http.Transport, name: name, balancer: client.balancer},
		Timeout:   client.http.Timeout,
	}))
	leaderelection.RunOrDie(ctx, electionFor(&reportingLock{Interface: leaseLock(name, leases)}, leaderelection.LeaderCallbacks{
		OnStartedLeading: func(leading context.Context) {
			ready <- struct{}{}
			// A kubelet watches each ConfigMap and Secret of its pods in this way.
			for index := range watches - 1 {
				go client.inform(leading, configMaps, fmt.Sprintf("metadata.name=unused-%d", index), ready)
			}
			client.inform(leading, widgets, "", ready)
		},
		OnStoppedLeading: func() { fmt.Fprintln(os.Stderr, "lost the lease", name) },
	}))
}

func leaseLock(name string, leases coordination.LeasesGetter) resourcelock.Interface {
	return &resourcelock.LeaseLock{
		LeaseMeta:  meta.ObjectMeta{Namespace: "default", Name: name},
		Client:     leases,
		LockConfig: resourcelock.ResourceLockConfig{Identity: name},
	}
}

func electionFor(lock resourcelock.Interface, callbacks leaderelection.LeaderCallbacks) leaderelection.LeaderElectionConfig {
	return leaderelection.LeaderElectionConfig{
		Lock:          lock,
		LeaseDuration: leaseDuration,
		RenewDeadline: renewDeadline,
		RetryPeriod:   retryPeriod,
		Callbacks:     callbacks,
	}
}

// inform lists and watches the selected objects until ctx ends. A reflector is the part of an informer that talks to the API server.
func (client leaderClient) inform(ctx context.Context, resource schema.GroupVersionResource, fieldSelector string, ready chan<- struct{}) {
	// A watch must not have the timeout of the leader election.
	config := rest.CopyConfig(client.config)
	config.Timeout = 0
	objects := must(dynamic.NewForConfigAndClient(config, &http.Client{Transport: client.http.Transport})).
		Resource(resource).Namespace("default")
	source := &cache.ListWatch{
		ListWithContextFunc: func(ctx context.Context, options meta.ListOptions) (apiruntime.Object, error) {
			options.FieldSelector = fieldSelector
			return objects.List(ctx, options)
		},
		WatchFuncWithContext: func(ctx context.Context, options meta.ListOptions) (watch.Interface, error) {
			options.FieldSelector = fieldSelector
			return objects.Watch(ctx, options)
		},
	}
	store := &reportingStore{Store: cache.NewStore(cache.MetaNamespaceKeyFunc), firstList: ready}
	cache.NewReflector(source, &unstructured.Unstructured{}, store, 0).RunWithContext(ctx)
}

// reportingStore reports each complete list, whether it came from a LIST or from the initial events of a watch.
type reportingStore struct {
	cache.Store
	firstList chan<- struct{}
}

func (store *reportingStore) Replace(objects []any, version string) error {
	if store.firstList != nil {
		store.firstList <- struct{}{}
		store.firstList = nil
	} else {
		fmt.Fprintln(os.Stderr, "has listed again")
	}
	return store.Store.Replace(objects, version)
}

// reportingTransport reports which API server answers a leader. A leader sends one request at a time.
type reportingTransport struct {
	next                   http.RoundTripper
	name, balancer, server string
}

func (transport *reportingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := transport.next.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if server := serverOf(response); server != transport.server {
		transport.server = server
		fmt.Fprintln(os.Stderr, "is served:", transport.name, transport.balancer, server)
	}
	return response, nil
}

// serverOf returns the address of the API server that has answered, which is the first one in its certificate.
func serverOf(response *http.Response) string {
	return response.TLS.PeerCertificates[0].IPAddresses[0].String()
}

// reportingLock reports each renewal that client-go returns as an error, and each that is late.
type reportingLock struct {
	resourcelock.Interface
	renewed time.Time
}

func (lock *reportingLock) Update(ctx context.Context, record resourcelock.LeaderElectionRecord) error {
	if err := lock.Interface.Update(ctx, record); err != nil {
		fmt.Fprintln(os.Stderr, "a write has failed:", err)
		return err
	}
	if gap := time.Since(lock.renewed); !lock.renewed.IsZero() && gap > 2*retryPeriod {
		fmt.Fprintln(os.Stderr, "renewed after", gap.Seconds())
	}
	lock.renewed = time.Now()
	return nil
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
