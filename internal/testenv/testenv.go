// Package testenv selects between the small and the long form of tests. It imports no other package of this module, and
// the tests of any package may use it.
//
// A plain `go test ./...` runs the small form of every test, and skips a test whose prerequisite the machine lacks. With
// GATEMESH_TEST=strict such a test fails instead. GATEMESH_TEST=long is strict too; tests then use more seeds, gateways
// and time, and slow tests run.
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

// mode returns GATEMESH_TEST. It panics for an unknown value, so that a typo does not silently select a small run.
func mode() string {
	value := os.Getenv(variable)
	if value != "" && value != "strict" && value != "long" {
		panic(fmt.Sprintf("%s=%s: the values are strict and long", variable, value))
	}
	return value
}

// Long reports whether GATEMESH_TEST is "long".
func Long() bool { return mode() == "long" }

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

// Missing ends a test that has probed for a prerequisite in vain. The message names the prerequisite. The test fails in
// a strict or long run, and is skipped otherwise.
func Missing(tb testing.TB, format string, args ...any) {
	tb.Helper()
	if mode() != "" {
		tb.Fatalf("missing: "+format, args...)
	}
	MissingOptional(tb, format, args...)
}

// MissingOptional is like [Missing] for a feature that a supported kernel may lack, such as a module. It always skips.
func MissingOptional(tb testing.TB, format string, args ...any) {
	tb.Helper()
	tb.Skipf("missing: "+format, args...) // .ci/hosts counts these lines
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
