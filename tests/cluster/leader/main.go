// Command leader holds a Lease as a controller does: with client-go's leader election, the default times of Kubernetes' controllers,
// and the in-cluster configuration. An informer on the same connection watches that Lease. The only argument is the Lease's name.
// The variable WATCHES adds that many informers without events. They start over a minute, so that their bookmarks are spread.
//
// It prints a line for each of these events:
//
//	connected  the first use of a connection, with the names in the apiserver's certificate
//	acquired   the program leads
//	watching   all informers of WATCHES have started
//	listed     the informer has begun to fetch all objects
//	silent     the informer has had no event for this many seconds; repeated every second from the fifth
//	lost       the lease is lost, and the program exits
package main

import (
	"context"
	"crypto/tls"
	"log"
	"net/http"
	"net/http/httptrace"
	"os"
	"strconv"
	"time"

	api "k8s.io/api/coordination/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	coordination "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

const renewDeadline = 10 * time.Second

func main() {
	name := os.Args[1]
	config := must(rest.InClusterConfig())
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { return reporter{next} })
	// Clients with the same TLS settings share their connection.
	client := coordination.NewForConfigOrDie(config).RESTClient()
	source := cache.NewListWatchFromClient(client, "leases", "default", fields.OneTermEqualSelector("metadata.name", name))
	informer := cache.NewSharedInformer(source, &api.Lease{}, 0)

	// As in resourcelock.NewFromKubeconfig, and in controller-runtime: a request that hangs leaves time for a second request.
	config.Timeout = renewDeadline / 2
	leaderelection.RunOrDie(context.Background(), leaderelection.LeaderElectionConfig{
		Lock: &resourcelock.LeaseLock{
			LeaseMeta:  meta.ObjectMeta{Namespace: "default", Name: name},
			Client:     coordination.NewForConfigOrDie(config),
			LockConfig: resourcelock.ResourceLockConfig{Identity: name},
		},
		LeaseDuration: 15 * time.Second,
		RenewDeadline: renewDeadline,
		RetryPeriod:   2 * time.Second,
		Callbacks: leaderelection.LeaderCallbacks{
			OnStartedLeading: func(leading context.Context) {
				log.Print("acquired")
				go reportSilence(informer)
				if count := os.Getenv("WATCHES"); count != "" {
					go addWatches(leading, client, must(strconv.Atoi(count)))
				}
				informer.RunWithContext(leading)
			},
			OnStoppedLeading: func() { log.Fatal("lost") },
		},
	})
}

// addWatches starts informers that select no object. The apiserver sends each of them a bookmark once a minute.
func addWatches(ctx context.Context, client rest.Interface, count int) {
	source := cache.NewFilteredListWatchFromClient(client, "leases", "default", func(options *meta.ListOptions) {
		options.LabelSelector = "unused"
	})
	for range count {
		go cache.NewSharedInformer(source, &api.Lease{}, 0).RunWithContext(ctx)
		time.Sleep(time.Minute / time.Duration(count))
	}
	log.Print("watching")
}

// reportSilence prints the event "silent". Each renewal of the Lease should reach the informer.
func reportSilence(informer cache.SharedInformer) {
	version, seconds := "", 0
	for range time.Tick(time.Second) {
		seconds++
		if latest := informer.LastSyncResourceVersion(); latest != version {
			version, seconds = latest, 0
		}
		if seconds >= 5 {
			log.Print("silent ", seconds)
		}
	}
}

// reporter prints the events "connected" and "listed".
type reporter struct{ next http.RoundTripper }

func (r reporter) RoundTrip(request *http.Request) (*http.Response, error) {
	// Two requests may each dial a connection. The client then closes the slower connection without using it.
	trace := &httptrace.ClientTrace{GotConn: func(got httptrace.GotConnInfo) {
		if !got.Reused {
			log.Print("connected ", got.Conn.(*tls.Conn).ConnectionState().PeerCertificates[0].DNSNames)
		}
	}}
	query := request.URL.Query()
	// Only the Lease's informer has a field selector. It gets its list either by a plain request, or as the first events of a watch.
	if query.Has("fieldSelector") && (!query.Has("watch") || query.Has("sendInitialEvents")) {
		log.Print("listed")
	}
	return r.next.RoundTrip(request.WithContext(httptrace.WithClientTrace(request.Context(), trace)))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
