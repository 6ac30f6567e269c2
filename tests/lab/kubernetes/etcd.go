package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"strings"

	"go.etcd.io/etcd/server/v3/embed"
)

// runEtcd runs one member of etcd until ctx ends. It prints a line of JSON when it is ready.
func runEtcd(ctx context.Context, args []string) error {
	flags := flag.NewFlagSet("etcd", flag.ExitOnError)
	var listen netip.AddrPort
	flags.TextVar(&listen, "listen", netip.AddrPort{}, "the address to listen on, `IP:PORT`; without TLS, so use loopback")
	dir := flags.String("dir", "", "the data `directory`; existing data is kept")
	members := flags.String("members", "alone", "the `IPs` of all members, separated by commas; they use port 2380, and sync their files")
	parse(flags, args)

	config := etcdConfig(listen, *dir)
	if *members != "alone" {
		join(config, listen.Addr().String(), strings.Split(*members, ","))
	}
	etcd, err := embed.StartEtcd(config)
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

// join makes a member part of a new cluster. The name of each member is its address.
func join(config *embed.Config, own string, members []string) {
	peerURL := func(member string) url.URL {
		return url.URL{Scheme: "http", Host: net.JoinHostPort(member, "2380")}
	}
	var cluster []string
	for _, member := range members {
		address := peerURL(member)
		cluster = append(cluster, member+"="+address.String())
	}
	config.Name = own
	config.InitialCluster = strings.Join(cluster, ",")
	config.ListenPeerUrls = []url.URL{peerURL(own)}
	config.AdvertisePeerUrls = config.ListenPeerUrls
	config.UnsafeNoFsync = false
}
