package client

import (
	"errors"
	"net"
	"os"
	"syscall"
	"testing"

	"golang.zx2c4.com/wireguard/conn"
)

// failingBind has one receive function, which returns err.
type failingBind struct {
	conn.Bind
	err error
}

func (b failingBind) Open(port uint16) ([]conn.ReceiveFunc, uint16, error) {
	return []conn.ReceiveFunc{func([][]byte, []int, []conn.Endpoint) (int, error) { return 0, b.err }}, port, nil
}

func TestOversizedDatagramIsDropped(t *testing.T) {
	oversized := &net.OpError{Op: "read", Err: os.NewSyscallError("wsarecvmsg", syscall.Errno(10040))}
	for cause, want := range map[error]error{oversized: nil, net.ErrClosed: net.ErrClosed} {
		receivers, _, _ := (&searchBind{Bind: failingBind{err: cause}}).Open(0)
		if n, err := receivers[0](nil, nil, nil); n != 0 || !errors.Is(err, want) {
			t.Errorf("after the error %v, receive = %d, %v; want 0, %v", cause, n, err, want)
		}
	}
}
