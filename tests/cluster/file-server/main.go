// Command file-server serves a directory on port 8000, as the target of port-forward and of Services.
package main

import (
	"log"
	"net/http"
	"os"
)

func main() {
	log.Fatal(http.ListenAndServe(":8000", http.FileServer(http.Dir(os.Args[1]))))
}
