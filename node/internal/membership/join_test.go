package membership

import (
	"errors"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
)

func TestFirstPool(t *testing.T) {
	for _, c := range []struct{ flag, routes, want string }{
		{"", "192.168.1.0/24", "100.64.0.0/12"},
		{"", "100.100.100.100/32", "10.71.0.0/16"},
		{"", "100.100.100.100/32 10.0.0.0/8", "100.64.0.0/12"},
		{"100.80.0.0/24", "100.100.100.100/32", "100.80.0.0/24"},
	} {
		var log strings.Builder
		m := &Manager{log: slog.New(slog.NewTextHandler(&log, nil))}
		m.cfg.Pool, _ = netip.ParsePrefix(c.flag)
		m.cfg.CheckPool = func(p netip.Prefix) error {
			for route := range strings.FieldsSeq(c.routes) {
				if p.Overlaps(netip.MustParsePrefix(route)) {
					return errors.New("overlaps")
				}
			}
			return nil
		}
		if got := m.firstPool(); got.String() != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
		if strings.Contains(log.String(), "level=WARN") != strings.Contains(c.routes, "10.0.0.0/8") {
			t.Errorf("%+v: logged %q", c, &log)
		}
	}
}
