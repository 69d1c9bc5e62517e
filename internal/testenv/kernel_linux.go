package testenv

import (
	"os"
	"runtime"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
)

// NeedKernel ends the test unless the process may make network namespaces and TUN interfaces. Root in a container often
// may not.
func NeedKernel(t testing.TB) {
	t.Helper()
	NeedRoot(t)
	if err := kernelAccess(); err != nil {
		Missing(t, "this test needs network namespaces and /dev/net/tun: %v", err)
	}
}

var kernelAccess = sync.OnceValue(func() error {
	f, err := os.OpenFile("/dev/net/tun", os.O_RDWR, 0)
	if err != nil {
		return err
	}
	f.Close()
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread ends with the goroutine, and the namespace with the thread
		result <- unix.Unshare(unix.CLONE_NEWNET)
	}()
	return <-result
})
