package traffic

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/node"
	"gatemesh/node/api"
	"gatemesh/node/nodetest"
)

func wantsLocalFlag(err error) bool {
	e, ok := errors.AsType[*api.Error](err)
	return ok && e.Code == api.Forbidden && strings.Contains(e.Hint, "--allow-local-servers")
}

// Gateway a allows local servers, and gateway b does not.
func TestLocalProbesAndResolversAreRefused(t *testing.T) {
	t.Parallel()
	var reached sync.Map // by b
	nodetest.WithFleet(t, "when set and when used", 2, 0, func(f *nodetest.Fleet) {
		ctx, a, b := f.T.Context(), f.Gateways[0], f.Gateways[1]
		for _, address := range []string{"127.0.0.1:5432", "[::ffff:127.0.0.1]:5432", "[::1]:5432", "[fd00:ec2::254]:80"} {
			if _, err := b.ChangeGateway(ctx, "b", api.GatewayChange{Probe: &address}); !wantsLocalFlag(err) {
				f.T.Errorf("probe %s: %v", address, err)
			}
			if _, err := b.ChangeSettings(ctx, map[string]string{"dns-resolvers": address}); !wantsLocalFlag(err) {
				f.T.Errorf("resolver %s: %v", address, err)
			}
		}
		nodetest.Must(b.ChangeGateway(ctx, "b", api.GatewayChange{Probe: new("169.254.0.1")}))
		time.Sleep(2 * time.Second)
		nodetest.Must(a.ChangeGateway(ctx, "b", api.GatewayChange{Probe: new("127.0.0.1:5432")}))
		nodetest.ChangeSettings(f.T, b, map[string]string{"dns": "on", "dns-resolvers": "127.0.0.1"})
		time.Sleep(time.Second)
		nodetest.ChangeSettings(f.T, a, map[string]string{"dns-resolvers": "127.0.0.1,127.0.0.1:5432"})
		time.Sleep(time.Second)
		if checks := fmt.Sprint(nodetest.Must(b.DNS(ctx)).Checks); !strings.Contains(checks, "127.0.0.1:5432") {
			f.T.Errorf("the closed resolver is not reported: %s", checks)
		}
		for what, want := range map[string]bool{
			"probe 169.254.0.1:0": true, "probe 127.0.0.1:5432": false, "resolver 127.0.0.1:53": true, "resolver 127.0.0.1:5432": false,
		} {
			if _, got := reached.Load(what); got != want {
				f.T.Errorf("%s is reached: %v", what, got)
			}
		}
	}, func(cfg *node.Config) {
		cfg.AllowLocalServers = false
		cfg.ProbeExit = func(_ context.Context, to netip.AddrPort) error {
			reached.Store("probe "+to.String(), true)
			return nil
		}
		cfg.DialDNS = func(_ context.Context, _, address string) (net.Conn, error) {
			reached.Store("resolver "+address, true)
			return nil, errors.New("no resolver")
		}
	})
}
