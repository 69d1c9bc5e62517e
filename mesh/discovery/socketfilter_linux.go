package discovery

import (
	"fmt"
	"math"
	"net"

	"golang.org/x/net/bpf"
)

// loopbackIndex is the index of lo in every network namespace.
const loopbackIndex = 1

// restrictTo makes the kernel drop a socket's datagrams unless they arrive on one of the interfaces, or from this host. The
// socket listens at all addresses, and pion/mdns parses a datagram before it looks at the interface.
func restrictTo(socket bpf.Setter, interfaces []net.Interface) error {
	program := []bpf.Instruction{bpf.LoadExtension{Num: bpf.ExtInterfaceIndex}}
	for _, i := range append([]net.Interface{{Index: loopbackIndex}}, interfaces...) {
		program = append(program, bpf.JumpIf{Cond: bpf.JumpEqual, Val: uint32(i.Index), SkipFalse: 1}, bpf.RetConstant{Val: math.MaxInt32})
	}
	filter, err := bpf.Assemble(append(program, bpf.RetConstant{Val: 0}))
	if err == nil {
		err = socket.SetBPF(filter)
	}
	if err != nil {
		return fmt.Errorf("attach socket filter: %w", err)
	}
	return nil
}
