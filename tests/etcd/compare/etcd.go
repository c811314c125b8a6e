package main

import (
	"net/url"
	"os"

	"go.etcd.io/etcd/server/v3/embed"
)

// Starts a single-member etcd. Returns its address and a function that stops it.
func start() (string, func()) {
	folder, err := os.MkdirTemp("", "etcd-")
	if err != nil {
		panic(err)
	}
	config := embed.NewConfig()
	config.Dir = folder
	config.LogLevel = "panic"
	config.UnsafeNoFsync = true
	config.BcryptCost = 4 // passwords are checked often here
	anyPort := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	config.ListenClientUrls, config.AdvertiseClientUrls = anyPort, anyPort
	config.ListenPeerUrls, config.AdvertisePeerUrls = anyPort, anyPort
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	server, err := embed.StartEtcd(config)
	if err != nil {
		panic(err)
	}
	<-server.Server.ReadyNotify()
	return server.Clients[0].Addr().String(), func() {
		server.Close()
		os.RemoveAll(folder)
	}
}
