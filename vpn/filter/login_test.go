package filter

import (
	"net/netip"
	"testing"
)

const pagePort = 7443

// loginPolicy allows everything by default. Anna needs a login, and may reach port 8443 of the server without it.
func loginPolicy(locked bool) Policy {
	p := officePolicy()
	p.BetweenDevices, p.WithNetworks = true, true
	p.Routed = prefixes("0.0.0.0/0", "::/0")
	p.Login = Login{Required: p.Sets[0].Prefixes, Exempt: []Destination{{To: 1, Ports: []Ports{{TCP, 8443, 8443}}}}}
	for _, f := range families {
		page := netip.AddrPortFrom(f.inner, pagePort)
		p.Guarded = append(p.Guarded, page)
		p.Login.Pages = append(p.Login.Pages, page)
	}
	if locked {
		p.Login.Locked = p.Login.Required
	}
	return p
}

func TestLockedDevice(t *testing.T) {
	locked, unlocked := Compile(loginPolicy(true)), Compile(loginPolicy(false))
	for _, f := range families {
		for _, c := range []struct {
			name             string
			packet           []byte
			direction        Direction
			locked, unlocked bool // the verdict while Anna's device is locked, and while it is not
		}{
			{"page", tcp(f.anna, f.inner, 40000, pagePort, tcpSYN), FromDevice, true, true},
			{"page, from a device that needs no login", tcp(f.bob, f.inner, 40000, pagePort, tcpSYN), FromDevice, false, false},
			{"UDP to the page's port", udp(f.anna, f.inner, 40000, pagePort), FromDevice, false, false},
			{"DNS", udp(f.anna, f.inner, 40000, 53), FromDevice, true, true},
			{"DNS elsewhere", udp(f.anna, f.server, 40000, 53), FromDevice, false, true},
			{"exempt port", tcp(f.anna, f.server, 40000, 8443, tcpSYN), FromDevice, true, true},
			{"exempt port of another host", tcp(f.anna, f.router, 40000, 8443, tcpSYN), FromDevice, false, true},
			{"allowed by a rule", tcp(f.anna, f.server, 40000, 443, tcpSYN), FromDevice, false, true},
			{"posing as a reply", tcp(f.anna, f.server, pagePort, 443, tcpACK), FromDevice, false, true},
			{"to a device", tcp(f.anna, f.bob, 40000, 22, tcpSYN), FromDevice, false, true},
			{"from a device", tcp(f.bob, f.anna, 40000, 22, tcpSYN), ToDevice, false, true},
			{"from an exempt port", tcp(f.server, f.anna, 8443, 22, tcpSYN), FromNetwork, false, true},
		} {
			for filter, want := range map[*Filter]bool{locked: c.locked, unlocked: c.unlocked} {
				if got := filter.passes(parsed(t, c.packet), c.direction, new(Flows), start); got != want {
					t.Errorf("%v, %s, locked %v: Pass = %v, want %v", f.anna, c.name, filter == locked, got, want)
				}
			}
		}
	}
}

func TestLockedDeviceMayNotConnect(t *testing.T) {
	for _, f := range families {
		for _, locked := range []bool{false, true} {
			if got := Compile(loginPolicy(locked)).MayConnect(f.anna, f.router); got == locked {
				t.Errorf("locked %v: MayConnect(%v, %v) = %v, want %v", locked, f.anna, f.router, got, !locked)
			}
		}
	}
}

func TestLockEndsOpenFlows(t *testing.T) {
	locked, unlocked := Compile(loginPolicy(true)), Compile(loginPolicy(false))
	for _, f := range families {
		for to, survives := range map[netip.AddrPort]bool{netip.AddrPortFrom(f.server, 443): false, netip.AddrPortFrom(f.inner, pagePort): true} {
			var flows Flows
			out := parsed(t, tcp(f.anna, to.Addr(), 40000, to.Port(), tcpACK))
			back := parsed(t, tcp(to.Addr(), f.anna, to.Port(), 40000, tcpACK))
			syn := parsed(t, tcp(f.anna, to.Addr(), 40000, to.Port(), tcpSYN))
			if !unlocked.passes(syn, FromDevice, &flows, start) || !unlocked.passes(back, FromNetwork, &flows, start) {
				t.Fatalf("%v: the flow does not open", to)
			}
			if got := locked.passes(out, FromDevice, &flows, start); got != survives {
				t.Errorf("after the lock, Pass(a segment to %v) = %v, want %v", to, got, survives)
			}
			if got := locked.passes(back, FromNetwork, &flows, start); got != survives {
				t.Errorf("after the lock, Pass(a segment from %v) = %v, want %v", to, got, survives)
			}
		}
	}
}

func TestExemptionAllowsNothingByItself(t *testing.T) {
	p := loginPolicy(true)
	p.WithNetworks = false
	if d := Compile(p).Explain(families[0].anna, families[0].server, TCP, 8443); d.Allowed || d.Locked {
		t.Errorf("Explain(an exempt port without a rule) = %+v, want a denial that is not due to the lock", d)
	}
}
