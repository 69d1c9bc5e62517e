//go:build amd64 || arm64

package e2e

import (
	"bytes"
	"os/exec"
	"runtime"
	"testing"
	"unsafe"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"

	"gatemesh/internal/testenv"
)

// A callRule matches a system call by its number, and by some of its arguments.
type callRule struct {
	call      uint32
	arguments map[uint32]uint32 // by position
	result    unix.Errno        // 0: the call is allowed
}

func socketOption(call, level, option uint32) callRule {
	return callRule{call: call, arguments: map[uint32]uint32{1: level, 2: option}}
}

var noNetlink = callRule{
	call:      unix.SYS_SOCKET,
	arguments: map[uint32]uint32{0: unix.AF_NETLINK},
	result:    unix.EAFNOSUPPORT,
}

// bareSandbox refuses what a gateway uses only for speed or diagnosis. It allows the socket options that package net
// needs. The first matching rule applies.
var bareSandbox = []callRule{
	socketOption(unix.SYS_SETSOCKOPT, unix.SOL_SOCKET, unix.SO_BROADCAST),
	socketOption(unix.SYS_SETSOCKOPT, unix.SOL_SOCKET, unix.SO_REUSEADDR),
	socketOption(unix.SYS_SETSOCKOPT, unix.IPPROTO_IPV6, unix.IPV6_V6ONLY),
	socketOption(unix.SYS_GETSOCKOPT, unix.SOL_SOCKET, unix.SO_ERROR),
	{call: unix.SYS_SETSOCKOPT, result: unix.ENOPROTOOPT},
	{call: unix.SYS_GETSOCKOPT, result: unix.ENOPROTOOPT},
	{call: unix.SYS_SOCKET, arguments: map[uint32]uint32{0: unix.AF_NETLINK, 2: unix.NETLINK_ROUTE}},
	noNetlink,
	{call: unix.SYS_RECVMMSG, result: unix.ENOSYS},
	{call: unix.SYS_SENDMMSG, result: unix.ENOSYS},
	{call: unix.SYS_FALLOCATE, result: unix.EOPNOTSUPP},
	{call: unix.SYS_STATFS, result: unix.ENOSYS},
}

// compile returns the rule's part of a filter for seccomp(2), on a little-endian machine.
func (r callRule) compile() (program []bpf.Instruction) {
	words := map[uint32]uint32{0: r.call} // by offset in struct seccomp_data
	for position, value := range r.arguments {
		words[16+8*position] = value
	}
	for offset, value := range words {
		rest := 2*len(words) - len(program) - 1
		program = append(program,
			bpf.LoadAbsolute{Off: offset, Size: 4},
			bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: value, SkipTrue: uint8(rest)})
	}
	if r.result == 0 {
		return append(program, bpf.RetConstant{Val: unix.SECCOMP_RET_ALLOW})
	}
	return append(program, bpf.RetConstant{Val: unix.SECCOMP_RET_ERRNO | uint32(r.result)})
}

// restrict applies the rules to the test's goroutine, and to the processes that the goroutine starts.
func restrict(t *testing.T, rules []callRule) {
	t.Helper()
	var program []bpf.Instruction
	for _, r := range rules {
		program = append(program, r.compile()...)
	}
	raw, err := bpf.Assemble(append(program, bpf.RetConstant{Val: unix.SECCOMP_RET_ALLOW}))
	if err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread() // never unlocked: the thread ends with the test
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		testenv.Missing(t, "this test needs seccomp: %v", err)
	}
	filter := unix.SockFprog{Len: uint16(len(raw)), Filter: (*unix.SockFilter)(unsafe.Pointer(&raw[0]))}
	_, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, 0, uintptr(unsafe.Pointer(&filter)))
	if errno != 0 {
		testenv.Missing(t, "this test needs seccomp: %v", errno)
	}
}

func TestGatewaysServeWithoutOptionalSystemCalls(t *testing.T) {
	t.Parallel()
	restrict(t, bareSandbox)
	out, err := exec.Command("gatemesh", "bench", "connect", "--devices", "4", "--gateways", "2").CombinedOutput()
	if err != nil {
		t.Fatalf("`bench connect` in the sandbox: %v: %s", err, out)
	}
	if !bytes.Contains(out, []byte("4 of 4 devices served")) {
		t.Errorf("not all devices were served: %s", out)
	}
}

// The access rules keep devices away from the host's own addresses, so those addresses are not optional.
func TestGatewayNeedsTheHostsAddresses(t *testing.T) {
	t.Parallel()
	restrict(t, []callRule{noNetlink})
	out, err := exec.Command("gatemesh", "bench", "connect", "--devices", "1", "--gateways", "1").CombinedOutput()
	if err == nil {
		t.Fatalf("the gateway has started: %s", out)
	}
	if !bytes.Contains(out, []byte("hint: the access rules need")) {
		t.Errorf("the gateway's hint is missing: %s", out)
	}
}
