package cli

import (
	"errors"
	"io"
	"io/fs"
	"net"
	"os"
	"slices"
	"syscall"

	"github.com/urfave/cli/v2"
)

var errEmptyInput = errors.New("standard input is empty")

const (
	emptyInputHint = "redirect a file into the command; `docker exec` and `kubectl exec` pass it on only with -i"

	containerFileHint = "a container does not see the host's files: give - or file:/dev/stdin for the file, or --from - in place of --update, " +
		"and redirect it through `docker exec -i`; see docs/containers.md#run-commands-and-pass-files"
)

// requiredInput is standard input for a command that reads it in place of a file. It returns errEmptyInput if there is
// no input at all.
type requiredInput struct {
	r    io.Reader
	seen bool // a byte was read
}

func (in *requiredInput) Read(p []byte) (int, error) {
	n, err := in.r.Read(p)
	in.seen = in.seen || n > 0
	if !in.seen && errors.Is(err, io.EOF) {
		return 0, errEmptyInput
	}
	return n, err
}

// inContainer reports whether this process runs in a container. podman and the gatemesh image set $container.
func inContainer() bool {
	return os.Getenv("container") != "" || os.Getenv("KUBERNETES_SERVICE_HOST") != ""
}

// lacksHostFile reports whether the command at path has failed in a container because it cannot read or write a file,
// which the user probably has on the host. The commands that are a container's main process get their files by mounts,
// and have hints of their own.
func lacksHostFile(err error, path []*cli.Command) bool {
	_, isSocket := errors.AsType[*net.OpError](err)
	if !inContainer() || isSocket || errors.Is(err, errWriteSigningKey) || len(path) == 0 ||
		slices.Contains([]string{"up", "connect", "service"}, path[0].Name) {
		return false
	}
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS)
}
