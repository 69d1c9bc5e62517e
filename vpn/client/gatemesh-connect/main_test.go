package main

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gatemesh/vpn/client/control"
)

const deviceFile = `[Interface]
PrivateKey = c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0MTI=
Address = 100.64.0.2/32
[Peer]
PublicKey = AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=
AllowedIPs = 100.64.0.0/10
Endpoint = 127.0.0.1:9
`

func call(ctx context.Context, args ...string) (status int, output string) {
	var b strings.Builder
	return run(ctx, append([]string{programName}, args...), &b, &b), b.String()
}

func TestLastStateCounts(t *testing.T) {
	dir := t.TempDir()
	variable, other := filepath.Join(dir, "variable"), filepath.Join(dir, "other")
	t.Setenv("GATEMESH_CONNECT_STATE", variable)
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"status"}, variable},
		{[]string{"--state", other, "status"}, other},
		{[]string{"--state", variable, "status", "--state", other}, other},
		{[]string{"--state", other, "status", "--state", variable}, variable},
	} {
		if _, output := call(t.Context(), c.args...); !strings.Contains(output, c.want) {
			t.Errorf("%v prints %q, want the directory %s", c.args, output, c.want)
		}
	}
}

func TestCommandLine(t *testing.T) {
	dir, err := os.MkdirTemp("", "gm") // short enough for a socket
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	file := filepath.Join(dir, "laptop.conf")
	state := filepath.Join(dir, "state")
	if err := os.WriteFile(file, []byte(deviceFile), 0o600); err != nil {
		t.Fatal(err)
	}
	expect := func(status int, text string, args ...string) {
		t.Helper()
		if got, output := call(t.Context(), args...); got != status || !strings.Contains(output, text) {
			t.Errorf("%v: status %d, want %d and %q in:\n%s", args, got, status, text, output)
		}
	}
	t.Setenv("GATEMESH_CONNECT_STATE", filepath.Join(dir, "unused"))
	expect(1, "has no device yet\nhint: ")
	expect(1, "no client is running", "status")
	expect(1, `{"detail":"no client is running`, "status", "--json")
	expect(2, `"code":"invalid"`, "status", "--nonsense", "--json")
	expect(1, "cannot read the device's file", file+"x")
	expect(2, "not defined", "--nonsense")
	expect(2, "not defined", "status", "--nonsense")
	expect(2, "expected HOST:PORT", file, "--prefer", "lb")
	expect(2, "not a loopback address", "--proxy", "0.0.0.0:1080", file)
	expect(2, "invalid port forward", file, "-L", "80")
	expect(0, "--prefer ", "--help")
	expect(0, "--json ", "status", "-h")
	expect(2, "needs a KEY or a FILE", "--replace")
	key := control.EnrolKey{Secret: "harmless", Addresses: []string{"127.0.0.1:9"}}.Text()
	keyFile := filepath.Join(dir, "key")
	if err := os.WriteFile(keyFile, []byte(key[:len(key)-3]+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	expect(1, "mistyped or incomplete\nhint: ", "file:"+keyFile)
	for _, mistyped := range []string{key[1:], key[:20] + key[21:]} {
		if status, output := call(t.Context(), mistyped); status != 1 || strings.Contains(output, key[30:50]) {
			t.Errorf("a mistyped key gives status %d and %q, want 1 and no part of the key", status, output)
		}
	}

	// A client runs, but its gateway does not answer.
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan int)
	go func() {
		done <- run(ctx, []string{programName, file, "--state", state, "--proxy", "0"}, io.Discard, io.Discard)
	}()
	for {
		if _, output := call(ctx, "--state", state, "status"); strings.Contains(output, "State:") {
			break
		}
		select {
		case status := <-done:
			t.Fatalf("the client has ended with status %d", status)
		case <-time.After(10 * time.Millisecond):
		}
	}
	expect(1, `"state": "not connected"`, "status", "--json", "--state", state)
	expect(1, "another client is running", "--state", state, "--proxy", "0")
	cancel()
	if status := <-done; status != 0 {
		t.Errorf("after a signal the client ends with status %d, want 0", status)
	}
	expect(1, "no client is running", "status", "--state", state)
	t.Setenv("GATEMESH_ENROL_KEY", key)
	expect(1, "belongs to a device with another key\nhint: add --replace", "--state", state)
}
