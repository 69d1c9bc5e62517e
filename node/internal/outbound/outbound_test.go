package outbound

import (
	"errors"
	"net"
	"net/http"
	"net/netip"
	"os"
	"testing"

	"gatemesh/internal/fault"
)

func refused(err error) bool {
	e, ok := errors.AsType[*fault.Error](err)
	return ok && e.Code == fault.Forbidden
}

func TestLocalAddresses(t *testing.T) {
	for text, want := range map[string]bool{
		"127.0.0.1": true, "127.8.9.1": true, "::1": true, "::ffff:127.0.0.1": true, "0.0.0.0": true, "::": true, "224.0.0.1": true,
		"169.254.169.254": true, "fe80::1%eth0": true, "fd00:ec2::254": true, "10.0.0.5": false, "192.0.2.1": false, "2001:db8::1": false,
	} {
		a := netip.MustParseAddr(text)
		if err := (Dialer{}).check(a); refused(err) != want || (Dialer{AllowLocal: true}).check(a) != nil {
			t.Errorf("%s: %v", text, err)
		}
	}
}

// A name is checked by its address. A proxy on loopback is reached, but is not asked for a local address.
func TestDial(t *testing.T) {
	var listeners [2]net.Listener
	for i := range listeners {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		listeners[i] = l
	}
	_, port, _ := net.SplitHostPort(listeners[0].Addr().String())
	dial := func(d Dialer, address string) error {
		c, err := d.DialContext(t.Context(), "tcp", address)
		if err == nil {
			err = c.Close()
		}
		return err
	}
	if os.Getenv("GATEMESH_TEST_PROXY") == "" { // net/http reads the environment once, so not again with -count
		t.Setenv("HTTP_PROXY", "http://"+listeners[1].Addr().String())
		t.Setenv("NO_PROXY", "none.invalid")
		_ = os.Setenv("GATEMESH_TEST_PROXY", "read")
		if err := dial(Dialer{}, listeners[1].Addr().String()); err != nil {
			t.Errorf("the proxy: %v", err)
		}
	}
	for _, host := range []string{"127.0.0.1", "localhost", "0.0.0.0"} {
		if err := dial(Dialer{}, host+":"+port); !refused(err) {
			t.Errorf("%q: %v", host, err)
		}
	}
	if err := dial(Dialer{AllowLocal: true}, "localhost:"+port); err != nil {
		t.Error(err)
	}
	r, _ := http.NewRequest(http.MethodGet, "http://169.254.169.254/", nil)
	if _, err := (Dialer{}).Proxy(r); !refused(err) {
		t.Errorf("through the proxy: %v", err)
	}
}
