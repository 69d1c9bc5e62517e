package outbound

import (
	"errors"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"testing"

	"gatemesh/internal/fault"
)

func refused(err error) bool {
	e, ok := errors.AsType[*fault.Error](err)
	return ok && e.Code == fault.Forbidden
}

func TestLocalAddresses(t *testing.T) {
	local := []string{
		"127.0.0.1", "127.8.9.1", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "224.0.0.1",
		"169.254.169.254", "fe80::1%eth0", "fd00:ec2::254",
	}
	remote := []string{"10.0.0.5", "192.0.2.1", "2001:db8::1"}
	for _, text := range slices.Concat(local, remote) {
		a := netip.MustParseAddr(text)
		want := slices.Contains(local, text)
		if err := (Dialer{}).check(a); refused(err) != want {
			t.Errorf("check(%s) = %v, want a refusal: %v", a, err, want)
		}
		if err := (Dialer{AllowLocal: true}).check(a); err != nil {
			t.Errorf("with AllowLocal, check(%s) = %v, want nil", a, err)
		}
	}
}

// A name is checked by its address. A proxy on loopback is reached, but is not asked for a local address.
func TestDial(t *testing.T) {
	listen := func() string {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l.Addr().String()
	}
	server, proxy := listen(), listen()
	_, port, _ := net.SplitHostPort(server)
	dial := func(d Dialer, address string) error {
		c, err := d.DialContext(t.Context(), "tcp", address)
		if err == nil {
			err = c.Close()
		}
		return err
	}
	if os.Getenv("GATEMESH_TEST_PROXY") == "" { // net/http reads the environment once, so not again with -count
		t.Setenv("HTTP_PROXY", "http://"+proxy)
		t.Setenv("NO_PROXY", "none.invalid")
		_ = os.Setenv("GATEMESH_TEST_PROXY", "read")
		if err := dial(Dialer{}, proxy); err != nil {
			t.Errorf("DialContext to the proxy: %v", err)
		}
	}
	for _, host := range []string{"127.0.0.1", "localhost", "0.0.0.0"} {
		if err := dial(Dialer{}, host+":"+port); !refused(err) {
			t.Errorf("DialContext(%s) = %v, want a refusal", host, err)
		}
	}
	if err := dial(Dialer{AllowLocal: true}, "localhost:"+port); err != nil {
		t.Errorf("with AllowLocal, DialContext(localhost): %v", err)
	}
	r, _ := http.NewRequest(http.MethodGet, "http://169.254.169.254/", nil)
	if _, err := (Dialer{}).Proxy(r); !refused(err) {
		t.Errorf("Proxy for a local address = %v, want a refusal", err)
	}
}
