// Command file-server serves a directory on port 8000, as the target of port-forward.
package main

import (
	"log"
	"net/http"
	"os"
)

func main() {
	log.Fatal(http.ListenAndServe("127.0.0.1:8000", http.FileServer(http.Dir(os.Args[1]))))
}
