// Command slow-webhook is an admission webhook on port 8443 that allows each request after 8 seconds.
// Its arguments are the files of its certificate and its key.
package main

import (
	"encoding/json"
	"log"
	"net/http"
	"os"
	"time"

	admission "k8s.io/api/admission/v1"
)

func main() {
	log.Fatal(http.ListenAndServeTLS(":8443", os.Args[1], os.Args[2], http.HandlerFunc(admit)))
}

func admit(writer http.ResponseWriter, request *http.Request) {
	var review admission.AdmissionReview
	if err := json.NewDecoder(request.Body).Decode(&review); err != nil || review.Request == nil {
		http.Error(writer, "expected an AdmissionReview", http.StatusBadRequest)
		return
	}
	time.Sleep(8 * time.Second)
	review.Response = &admission.AdmissionResponse{UID: review.Request.UID, Allowed: true}
	review.Request = nil
	writer.Header().Set("Content-Type", "application/json")
	if err := json.NewEncoder(writer).Encode(review); err != nil {
		log.Print(err)
	}
}
