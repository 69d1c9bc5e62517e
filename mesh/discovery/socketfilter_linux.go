package discovery

import (
	"fmt"
	"math"
	"net"

	"golang.org/x/net/bpf"
)

// loopbackIndex is the index of lo in every network namespace.
const loopbackIndex = 1

// restrictTo attaches a socket filter that accepts only datagrams that arrive on one of the given links or on loopback.
// The socket listens on all addresses, so without the filter a flood from another interface would fill its buffer.
func restrictTo(socket bpf.Setter, links []link) error {
	program := []bpf.Instruction{bpf.LoadExtension{Num: bpf.ExtInterfaceIndex}}
	for _, i := range append([]link{{Interface: net.Interface{Index: loopbackIndex}}}, links...) {
		program = append(program, bpf.JumpIf{Cond: bpf.JumpEqual, Val: uint32(i.Index), SkipFalse: 1},
			bpf.RetConstant{Val: math.MaxInt32})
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
