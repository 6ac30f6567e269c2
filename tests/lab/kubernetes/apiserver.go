package main

import (
	"context"
	"flag"
	"fmt"
	"net"
	"net/netip"
	"os"
	"time"

	"k8s.io/apiextensions-apiserver/pkg/apiserver"
	"k8s.io/apiextensions-apiserver/pkg/cmd/server/options"
	generatedopenapi "k8s.io/apiextensions-apiserver/pkg/generated/openapi"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	"k8s.io/apiserver/pkg/admission"
	"k8s.io/apiserver/pkg/apis/audit"
	auditv1 "k8s.io/apiserver/pkg/apis/audit/v1"
	"k8s.io/apiserver/pkg/audit/policy"
	openapinamer "k8s.io/apiserver/pkg/endpoints/openapi"
	genericapiserver "k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/egressselector"
	genericoptions "k8s.io/apiserver/pkg/server/options"
	auditlog "k8s.io/apiserver/plugin/pkg/audit/log"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes/scheme"
)

// apiServerFlags holds the flags of the command apiserver.
type apiServerFlags struct {
	listen                    netip.AddrPort
	etcd                      string
	etcdSource                netip.Addr
	tlsCert, tlsKey, clientCA string
	shutdownDelay             time.Duration
	goawayChance              float64
	audit                     bool
}

// runAPIServer serves CustomResourceDefinitions and custom resources until ctx ends, and then completes open requests.
//
// This part of kube-apiserver is published as a library. It uses the same generic server, so TLS, HTTP/2, watches, health
// endpoints and shutdown are those of a real API server. There are no pods, namespaces or tokens.
func runAPIServer(ctx context.Context, args []string) error {
	var values apiServerFlags
	flags := flag.NewFlagSet("apiserver", flag.ExitOnError)
	flags.TextVar(&values.listen, "listen", netip.AddrPort{}, "the address to listen on, `IP:PORT`")
	flags.StringVar(&values.etcd, "etcd", "", "the `URL` of etcd")
	flags.TextVar(&values.etcdSource, "etcd-source", netip.IPv4Unspecified(), "the source `IP` of connections to etcd")
	flags.StringVar(&values.tlsCert, "tls-cert", "", "a PEM `file` with the server's certificate")
	flags.StringVar(&values.tlsKey, "tls-key", "", "a PEM `file` with the server's private key")
	flags.StringVar(&values.clientCA, "client-ca", "", "a PEM `file` with the CA of client certificates")
	flags.DurationVar(&values.shutdownDelay, "shutdown-delay", 5*time.Second, "how long /readyz answers 500 after SIGTERM before the port closes")
	flags.Float64Var(&values.goawayChance, "goaway-chance", 0, "the share of HTTP/2 requests that are answered with GOAWAY, at most 0.02")
	flags.BoolVar(&values.audit, "audit", false, "write an audit line for each request to standard output")
	parse(flags, args)

	server, err := newAPIServer(values)
	if err != nil {
		return fmt.Errorf("set up the API server: %w", err)
	}
	if err := server.PrepareRun().RunWithContext(ctx); err != nil {
		return fmt.Errorf("serve the API: %w", err)
	}
	return nil
}

func newAPIServer(values apiServerFlags) (*genericapiserver.GenericAPIServer, error) {
	opts := apiServerOptions(values)
	if err := opts.ServerRunOptions.ComponentGlobalsRegistry.Set(); err != nil {
		return nil, err
	}
	if err := opts.Complete(); err != nil {
		return nil, err
	}
	if err := opts.Validate(); err != nil {
		return nil, err
	}
	config, err := opts.Config()
	if err != nil {
		return nil, err
	}
	// With an informer for services, /readyz would wait forever, because no server here has services.
	config.GenericConfig.SharedInformerFactory = nil

	if values.audit {
		config.GenericConfig.AuditBackend = auditlog.NewBackend(os.Stdout, auditlog.FormatJson, auditv1.SchemeGroupVersion)
		config.GenericConfig.AuditPolicyRuleEvaluator = policy.NewPolicyRuleEvaluator(&audit.Policy{
			OmitStages: []audit.Stage{audit.StageRequestReceived},
			Rules:      []audit.PolicyRule{{Level: audit.LevelMetadata}},
		})
	}

	// kubectl create and apply validate objects against published schemas. Those of custom resources are published only if
	// OpenAPI v2 is enabled.
	config.GenericConfig.OpenAPIConfig = genericapiserver.DefaultOpenAPIConfig(
		generatedopenapi.GetOpenAPIDefinitions, openapinamer.NewDefinitionNamer(apiserver.Scheme, scheme.Scheme))

	completed := config.Complete()
	// kubectl needs discovery. The library leaves it to an aggregator, which does not exist here.
	completed.GenericConfig.EnableDiscovery = true
	server, err := completed.New(genericapiserver.NewEmptyDelegate())
	if err != nil {
		return nil, err
	}
	return server.GenericAPIServer, nil
}

func apiServerOptions(values apiServerFlags) *options.CustomResourceDefinitionsServerOptions {
	opts := options.NewCustomResourceDefinitionsServerOptions(os.Stdout, os.Stderr)
	opts.ServerRunOptions.ShutdownDelayDuration = values.shutdownDelay
	opts.ServerRunOptions.GoawayChance = values.goawayChance

	recommended := opts.RecommendedOptions
	recommended.Etcd.StorageConfig.Transport.ServerList = []string{values.etcd}
	recommended.Etcd.StorageConfig.Transport.EgressLookup = func(egressselector.NetworkContext) (utilnet.DialFunc, error) {
		return (&net.Dialer{LocalAddr: &net.TCPAddr{IP: values.etcdSource.AsSlice()}}).DialContext, nil
	}
	recommended.SecureServing.BindAddress = values.listen.Addr().AsSlice()
	recommended.SecureServing.BindPort = int(values.listen.Port())
	recommended.SecureServing.ServerCert.CertKey.CertFile = values.tlsCert
	recommended.SecureServing.ServerCert.CertKey.KeyFile = values.tlsKey
	recommended.Authentication.ClientCert.ClientCA = values.clientCA
	recommended.Features.EnableProfiling = false

	disableDelegation(recommended)
	return opts
}

// disableDelegation disables all features for which the library needs a second, complete API server: tokens, authorization
// rules, services, admission policies and flow schemas. Clients are authenticated by certificate, O=system:masters may do
// everything, and health endpoints are public.
func disableDelegation(recommended *genericoptions.RecommendedOptions) {
	// In a pod, the library would otherwise connect to the API server of the pod's cluster.
	os.Unsetenv("KUBERNETES_SERVICE_HOST")
	recommended.Authentication.RemoteKubeConfigFileOptional = true
	recommended.Authentication.SkipInClusterLookup = true
	recommended.Authorization.RemoteKubeConfigFileOptional = true
	recommended.CoreAPI = nil
	recommended.Admission = nil
	recommended.Features.EnablePriorityAndFairness = false
	// Config requests a lister of services from this factory, which does not exist without CoreAPI. Only conversion webhooks
	// use the lister, so the factory is never started and needs no client.
	recommended.ExtraAdmissionInitializers = func(config *genericapiserver.RecommendedConfig) ([]admission.PluginInitializer, error) {
		config.SharedInformerFactory = informers.NewSharedInformerFactory(nil, 0)
		return nil, nil
	}
}
