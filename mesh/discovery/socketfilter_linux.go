package discovery

import (
	"fmt"
	"math"
	"net"

	"golang.org/x/net/bpf"
)

// loopbackIndex is the index of lo in every network namespace.
const loopbackIndex = 1

// restrictTo attaches a socket filter that accepts only datagrams that arrive on one of the given interfaces or on loopback. Without
// the filter, datagrams from any interface would reach the parser: the socket listens on all addresses, and pion/mdns parses a
// datagram before it checks the interface.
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
