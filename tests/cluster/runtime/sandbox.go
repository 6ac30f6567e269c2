package main

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

var errNotFound = status.Error(codes.NotFound, "not found")

func (r *runtime) RunPodSandbox(_ context.Context, request *cri.RunPodSandboxRequest) (*cri.RunPodSandboxResponse, error) {
	config, id := request.Config, rand.Text()
	if config.GetLinux().GetSecurityContext().GetNamespaceOptions().GetNetwork() != cri.NamespaceMode_NODE {
		return nil, status.Error(codes.InvalidArgument, "this runtime runs only pods with hostNetwork: true")
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.sandboxes[id] = &cri.PodSandbox{
		Id: id, Metadata: config.Metadata, CreatedAt: time.Now().UnixNano(), Labels: config.Labels, Annotations: config.Annotations,
	}
	return &cri.RunPodSandboxResponse{PodSandboxId: id}, nil
}

func (r *runtime) StopPodSandbox(_ context.Context, request *cri.StopPodSandboxRequest) (*cri.StopPodSandboxResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if sandbox := r.sandboxes[request.PodSandboxId]; sandbox != nil {
		sandbox.State = cri.PodSandboxState_SANDBOX_NOTREADY
	}
	for _, c := range r.containers {
		if c.request.PodSandboxId == request.PodSandboxId {
			c.kill()
		}
	}
	return &cri.StopPodSandboxResponse{}, nil
}

func (r *runtime) RemovePodSandbox(_ context.Context, request *cri.RemovePodSandboxRequest) (*cri.RemovePodSandboxResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	delete(r.sandboxes, request.PodSandboxId)
	for id, c := range r.containers {
		if c.request.PodSandboxId == request.PodSandboxId {
			c.kill()
			delete(r.containers, id)
		}
	}
	return &cri.RemovePodSandboxResponse{}, nil
}

func (r *runtime) PodSandboxStatus(_ context.Context, request *cri.PodSandboxStatusRequest) (*cri.PodSandboxStatusResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	s := r.sandboxes[request.PodSandboxId]
	if s == nil {
		return nil, errNotFound
	}
	namespaces := &cri.Namespace{Options: &cri.NamespaceOption{Network: cri.NamespaceMode_NODE}}
	return &cri.PodSandboxStatusResponse{Status: &cri.PodSandboxStatus{
		Id: s.Id, Metadata: s.Metadata, State: s.State, CreatedAt: s.CreatedAt, Labels: s.Labels, Annotations: s.Annotations,
		Network: &cri.PodSandboxNetworkStatus{}, Linux: &cri.LinuxPodSandboxStatus{Namespaces: namespaces},
	}}, nil
}

func (r *runtime) ListPodSandbox(_ context.Context, request *cri.ListPodSandboxRequest) (*cri.ListPodSandboxResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	filter, response := request.Filter, &cri.ListPodSandboxResponse{}
	for _, s := range r.sandboxes {
		if matches(filter.GetId(), s.Id) && hasLabels(s.Labels, filter.GetLabelSelector()) &&
			(filter.GetState() == nil || filter.State.State == s.State) {
			response.Items = append(response.Items, proto.CloneOf(s))
		}
	}
	return response, nil
}

// matches reports whether a value passes a filter. An empty filter passes all values.
func matches(filter, value string) bool {
	return filter == "" || filter == value
}

func hasLabels(labels, wanted map[string]string) bool {
	for key, value := range wanted {
		if labels[key] != value {
			return false
		}
	}
	return true
}
