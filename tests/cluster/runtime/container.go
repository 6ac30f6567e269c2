package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/protobuf/proto"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

// A container whose image is unpacked below this directory runs in it. All others see the files of the machine.
const images = "/var/lib/images"

// Arguments: a source, a target and options for each mount, then "--", then the command.
const mountAndRun = `while [ "$1" != -- ]; do
	if [ -d "$1" ]; then mkdir -p "$2"; elif [ ! -e "$2" ]; then install -D /dev/null "$2"; fi
	mount -o "$3" "$1" "$2"
	shift 3
done
shift
exec "$@"`

type container struct {
	request *cri.CreateContainerRequest
	status  *cri.ContainerStatus
	pid     int
	exited  chan struct{}
}

func (r *runtime) CreateContainer(_ context.Context, request *cri.CreateContainerRequest) (*cri.CreateContainerResponse, error) {
	config, id := request.Config, rand.Text()
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.containers[id] = &container{request: request, exited: make(chan struct{}), status: &cri.ContainerStatus{
		Id: id, Metadata: config.Metadata, CreatedAt: time.Now().UnixNano(), Image: config.Image, ImageRef: config.Image.Image,
		Labels: config.Labels, Annotations: config.Annotations, LogPath: path.Join(request.SandboxConfig.LogDirectory, config.LogPath),
	}}
	return &cri.CreateContainerResponse{ContainerId: id}, nil
}

func (r *runtime) StartContainer(_ context.Context, request *cri.StartContainerRequest) (*cri.StartContainerResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	c := r.containers[request.ContainerId]
	if c == nil {
		return nil, errNotFound
	}
	process := command(c.request.Config)
	output, err := process.StdoutPipe()
	if err != nil {
		return nil, err
	}
	process.Stderr = process.Stdout
	log, err := os.Create(c.status.LogPath)
	if err != nil {
		return nil, err
	}
	if err := process.Start(); err != nil {
		log.Close()
		return nil, err
	}
	c.pid, c.status.State, c.status.StartedAt = process.Process.Pid, cri.ContainerState_CONTAINER_RUNNING, time.Now().UnixNano()
	go func() {
		defer log.Close()
		for lines := bufio.NewReader(output); ; {
			line, err := lines.ReadString('\n')
			if err != nil {
				break
			}
			fmt.Fprint(log, time.Now().Format(time.RFC3339Nano), " stdout F ", line)
		}
		_ = process.Wait() // The exit code tells the result.
		r.mutex.Lock()
		defer r.mutex.Unlock()
		c.status.State, c.status.FinishedAt = cri.ContainerState_CONTAINER_EXITED, time.Now().UnixNano()
		c.status.ExitCode = int32(process.ProcessState.ExitCode())
		close(c.exited)
	}()
	return &cri.StartContainerResponse{}, nil
}

// command prepares the process of a container. The container must have a command: images have no entry point here.
func command(config *cri.ContainerConfig) *exec.Cmd {
	args := []string{"--mount", "sh", "-ec", mountAndRun, "sh"}
	name, _, _ := strings.Cut(path.Base(config.Image.Image), ":")
	root := path.Join(images, name)
	if _, err := os.Stat(root); err == nil {
		args = append(args, "/proc", path.Join(root, "proc"), "rbind")
	} else {
		root = "/"
	}
	for _, mount := range config.Mounts {
		options := "bind"
		if mount.Readonly {
			options += ",ro"
		}
		args = append(args, mount.HostPath, path.Join(root, mount.ContainerPath), options)
	}
	security := config.GetLinux().GetSecurityContext()
	user := fmt.Sprintf("--userspec=%d:%d", security.GetRunAsUser().GetValue(), security.GetRunAsGroup().GetValue())
	process := exec.Command("unshare", slices.Concat(args, []string{"--", "chroot", user, root}, config.Command, config.Args)...)
	process.Env = []string{"PATH=" + os.Getenv("PATH")}
	for _, variable := range config.Envs {
		process.Env = append(process.Env, fmt.Sprintf("%s=%s", variable.Key, variable.Value))
	}
	process.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return process
}

func (r *runtime) StopContainer(_ context.Context, request *cri.StopContainerRequest) (*cri.StopContainerResponse, error) {
	r.mutex.Lock()
	c := r.containers[request.ContainerId]
	isRunning := c != nil && c.signal(syscall.SIGTERM)
	r.mutex.Unlock()
	if isRunning {
		killer := time.AfterFunc(time.Duration(request.Timeout)*time.Second, func() {
			r.mutex.Lock()
			defer r.mutex.Unlock()
			c.kill()
		})
		defer killer.Stop()
		<-c.exited
	}
	return &cri.StopContainerResponse{}, nil
}

// signal signals all processes of the container, and reports whether it was running. The caller holds the mutex.
func (c *container) signal(signal syscall.Signal) bool {
	return c.status.State == cri.ContainerState_CONTAINER_RUNNING && syscall.Kill(-c.pid, signal) == nil
}

func (c *container) kill() {
	c.signal(syscall.SIGKILL)
}

func (r *runtime) RemoveContainer(_ context.Context, request *cri.RemoveContainerRequest) (*cri.RemoveContainerResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if c := r.containers[request.ContainerId]; c != nil {
		c.kill()
		delete(r.containers, request.ContainerId)
	}
	return &cri.RemoveContainerResponse{}, nil
}

func (r *runtime) ContainerStatus(_ context.Context, request *cri.ContainerStatusRequest) (*cri.ContainerStatusResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	c := r.containers[request.ContainerId]
	if c == nil {
		return nil, errNotFound
	}
	return &cri.ContainerStatusResponse{Status: proto.CloneOf(c.status)}, nil
}

func (r *runtime) ListContainers(_ context.Context, request *cri.ListContainersRequest) (*cri.ListContainersResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	filter, response := request.Filter, &cri.ListContainersResponse{}
	for _, c := range r.containers {
		s, sandbox := c.status, c.request.PodSandboxId
		if matches(filter.GetId(), s.Id) && matches(filter.GetPodSandboxId(), sandbox) &&
			hasLabels(s.Labels, filter.GetLabelSelector()) && (filter.GetState() == nil || filter.State.State == s.State) {
			response.Containers = append(response.Containers, &cri.Container{
				Id: s.Id, PodSandboxId: sandbox, Metadata: s.Metadata, Image: s.Image, ImageRef: s.ImageRef, State: s.State,
				CreatedAt: s.CreatedAt, Labels: s.Labels, Annotations: s.Annotations,
			})
		}
	}
	return response, nil
}
