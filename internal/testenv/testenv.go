// Package testenv selects between the small and the long form of tests. It imports no other package of this module, and
// the tests of any package may use it.
//
// A plain `go test ./...` runs the small form of every test. With GATEMESH_TEST=long, tests use more seeds, gateways
// and time, slow tests run too, and a missing program or privilege is a failure instead of a skip.
package testenv

import (
	"flag"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"testing"
)

const variable = "GATEMESH_TEST"

// Long reports whether GATEMESH_TEST is "long". It panics for any other non-empty value, so that a typo does not
// silently select a small run.
func Long() bool {
	value := os.Getenv(variable)
	if value != "" && value != "long" {
		panic(fmt.Sprintf("%s=%s: the only value is long", variable, value))
	}
	return value == "long"
}

// Size returns long in a long run, and small otherwise.
func Size[T any](small, long T) T {
	if Long() {
		return long
	}
	return small
}

// Oversubscribe makes the default of -parallel three tests for each core. It is for the TestMain of a package whose
// tests spend much of their time waiting for the disk or for processes.
func Oversubscribe() {
	if err := flag.Set("test.parallel", strconv.Itoa(3*runtime.GOMAXPROCS(0))); err != nil {
		panic(err) // not in a test binary
	}
}

// SkipUnlessLong skips a test that has no small form. The reason says what makes the test slow.
func SkipUnlessLong(tb testing.TB, reason string) {
	tb.Helper()
	if !Long() {
		tb.Skipf("%s; %s=long runs this test", reason, variable)
	}
}

// Missing ends a test whose prerequisite this machine lacks. The test fails in a long run, and is skipped otherwise.
func Missing(tb testing.TB, format string, args ...any) {
	tb.Helper()
	if Long() {
		tb.Fatalf(format, args...)
	}
	tb.Skipf(format, args...)
}

// NeedRoot calls [Missing] unless the process runs as root.
func NeedRoot(tb testing.TB) {
	tb.Helper()
	if os.Geteuid() != 0 {
		Missing(tb, "this test needs root")
	}
}

// NeedPrograms calls [Missing] unless all the programs are in PATH.
func NeedPrograms(tb testing.TB, programs ...string) {
	tb.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			Missing(tb, "this test needs a program: %v", err)
		}
	}
}

// NeedAddress calls [Missing] unless the host has the IP address. A container may lack ::1, and a Mac has no 127.0.0.2.
func NeedAddress(tb testing.TB, address string) {
	tb.Helper()
	c, err := net.ListenPacket("udp", net.JoinHostPort(address, "0"))
	if err != nil {
		Missing(tb, "this test needs the address %s: %v", address, err)
	}
	c.Close()
}
