package main

import (
	"context"
	"errors"
	"io"
	"net"
	"os/exec"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
	"k8s.io/cri-streaming/pkg/streaming/remotecommand"
)

func (r *runtime) Exec(_ context.Context, request *cri.ExecRequest) (*cri.ExecResponse, error) {
	return r.streams.GetExec(request)
}

func (r *runtime) PortForward(_ context.Context, request *cri.PortForwardRequest) (*cri.PortForwardResponse, error) {
	return r.streams.GetPortForward(request)
}

// streamer serves exec and port-forward on the machine itself, whichever container is named.
type streamer struct{}

type sizes = <-chan remotecommand.TerminalSize

func (streamer) Exec(ctx context.Context, _ string, args []string, in io.Reader, out, err io.WriteCloser, _ bool, _ sizes) error {
	process := exec.CommandContext(ctx, args[0], args[1:]...)
	process.Stdin, process.Stdout, process.Stderr = in, out, err
	return process.Run()
}

func (streamer) Attach(context.Context, string, io.Reader, io.WriteCloser, io.WriteCloser, bool, sizes) error {
	return errors.ErrUnsupported
}

func (streamer) PortForward(_ context.Context, _ string, port int32, stream io.ReadWriteCloser) error {
	defer stream.Close()
	server, err := net.DialTCP("tcp", nil, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: int(port)})
	if err != nil {
		return err
	}
	defer server.Close()
	go func() {
		// The other direction reports errors.
		_, _ = io.Copy(server, stream)
		_ = server.CloseWrite()
	}()
	_, err = io.Copy(stream, server)
	return err
}
