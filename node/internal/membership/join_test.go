package membership

import (
	"errors"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
)

// The pool of a new cluster avoids the host's routes, unless --pool names it.
func TestFirstPool(t *testing.T) {
	const tailscale = "100.100.100.100/32"
	for _, c := range []struct {
		name   string
		flag   string
		routes []string
		want   string
		warns  bool
	}{
		{name: "no overlap", routes: []string{"192.168.1.0/24"}, want: "100.64.0.0/12"},
		{name: "Tailscale runs", routes: []string{tailscale}, want: "10.71.0.0/16"},
		{name: "both pools overlap", routes: []string{tailscale, "10.0.0.0/8"}, want: "100.64.0.0/12", warns: true},
		{name: "the flag wins", flag: "100.80.0.0/24", routes: []string{tailscale}, want: "100.80.0.0/24"},
	} {
		t.Run(c.name, func(t *testing.T) {
			var log strings.Builder
			m := &Manager{log: slog.New(slog.NewTextHandler(&log, nil))}
			m.cfg.Pool, _ = netip.ParsePrefix(c.flag) // zero without a flag
			m.cfg.CheckPool = func(p netip.Prefix) error {
				for _, route := range c.routes {
					if p.Overlaps(netip.MustParsePrefix(route)) {
						return errors.New("overlaps")
					}
				}
				return nil
			}
			if got := m.firstPool(); got.String() != c.want {
				t.Errorf("firstPool() = %s, want %s", got, c.want)
			}
			if strings.Contains(log.String(), "level=WARN") != c.warns {
				t.Errorf("firstPool logged %q, want a warning: %v", &log, c.warns)
			}
		})
	}
}
