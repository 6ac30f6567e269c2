package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"net/url"
	"os"

	"go.etcd.io/etcd/server/v3/embed"
)

// runEtcd runs an etcd cluster of one member until ctx ends. It prints a line of JSON when it is ready.
func runEtcd(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("etcd", flag.ExitOnError)
	var listen netip.AddrPort
	flags.TextVar(&listen, "listen", netip.AddrPort{}, "the address to listen on, `IP:PORT`; without TLS, so use loopback")
	dir := flags.String("dir", "", "the data `directory`; existing data is kept")
	parse(flags, args)

	etcd, err := embed.StartEtcd(etcdConfig(listen, *dir))
	if err != nil {
		return fmt.Errorf("start etcd: %w", err)
	}
	defer etcd.Close()

	select {
	case <-etcd.Server.ReadyNotify():
	case <-etcd.Server.StopNotify():
		return errors.New("etcd stopped before it was ready")
	case <-ctx.Done():
		return nil
	}
	ready := struct {
		Ready  string `json:"ready"`
		Listen string `json:"listen"`
	}{"etcd", etcd.Clients[0].Addr().String()}
	if err := json.NewEncoder(os.Stdout).Encode(ready); err != nil {
		return fmt.Errorf("report that etcd is ready: %w", err)
	}

	select {
	case err := <-etcd.Err():
		return fmt.Errorf("serve etcd: %w", err)
	case <-ctx.Done():
		return nil
	}
}

func etcdConfig(listen netip.AddrPort, dir string) *embed.Config {
	clients := url.URL{Scheme: "http", Host: listen.String()}
	config := embed.NewConfig()
	config.Name = "prismesh"
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	config.Dir = dir
	config.ListenClientUrls = []url.URL{clients}
	config.AdvertiseClientUrls = []url.URL{clients}
	// A single member has no peers. Without a listener for them, one port less can collide.
	config.ListenPeerUrls = nil
	// Test data need not survive a crash of the machine, and a slow disk must not delay tests.
	config.UnsafeNoFsync = true
	// API servers use gRPC only.
	config.EnableGRPCGateway = false
	config.LogLevel = "warn"
	return config
}
