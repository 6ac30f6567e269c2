// Command in-cluster-client asks the API for its version with client-go's in-cluster configuration, as CNI agents do.
package main

import (
	"fmt"
	"log"

	"k8s.io/client-go/rest"
)

func main() {
	config, err := rest.InClusterConfig()
	if err != nil {
		log.Fatal(err)
	}
	client, err := rest.HTTPClientFor(config)
	if err != nil {
		log.Fatal(err)
	}
	response, err := client.Get(config.Host + "/version")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(config.Host, response.Status)
}
