// prismesh-kubernetes runs one etcd, one Kubernetes API server, or clients with leader election. Each is a separate process,
// so that it can be suspended and killed.
//
// Exit codes: 0 after a requested shutdown, 1 if it cannot start or continue, 2 for invalid arguments.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"

	genericapiserver "k8s.io/apiserver/pkg/server"
)

func main() {
	commands := map[string]func(context.Context, []string) error{
		"etcd":      runEtcd,
		"apiserver": runAPIServer,
		"leaders":   runLeaders,
		"workload":  runWorkload,
	}
	if len(os.Args) < 2 || commands[os.Args[1]] == nil {
		fmt.Fprintln(os.Stderr, "usage: prismesh-kubernetes etcd|apiserver|leaders|workload FLAGS (--help lists them)")
		os.Exit(2)
	}

	// The first SIGTERM or SIGINT starts a graceful shutdown, the second one ends the process at once.
	ctx := genericapiserver.SetupSignalContext()
	if err := commands[os.Args[1]](ctx, os.Args[2:]); err != nil {
		fmt.Fprintln(os.Stderr, "prismesh-kubernetes:", err)
		os.Exit(1)
	}
}

// parse parses the flags of a command and exits with 2 if one has no value. With -exit-with-stdin it also starts to read
// standard input.
func parse(flags *flag.FlagSet, args []string) {
	exitWithStdin := flags.Bool("exit-with-stdin", false, "exit at once when standard input ends")
	_ = flags.Parse(args) // with flag.ExitOnError it returns only if it succeeds
	var problems []string
	if flags.NArg() > 0 {
		problems = append(problems, fmt.Sprintf("unexpected argument: %q", flags.Arg(0)))
	}
	flags.VisitAll(func(f *flag.Flag) {
		if f.Value.String() == "" {
			problems = append(problems, "flag needed: -"+f.Name)
		}
	})
	if len(problems) > 0 {
		fmt.Fprintln(os.Stderr, strings.Join(problems, "\n"))
		flags.Usage()
		os.Exit(2)
	}
	if *exitWithStdin {
		go exitWhenStdinEnds()
	}
}

// exitWhenStdinEnds ends this process when the parent closes its standard input, or dies. It skips the graceful shutdown,
// because no client is left.
func exitWhenStdinEnds() {
	_, _ = io.Copy(io.Discard, os.Stdin)
	os.Exit(0)
}
