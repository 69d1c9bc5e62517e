package placement

import (
	"net/netip"
	"testing"
)

// The serving gateway must read the state that it has written, whatever the rows of ended runs say.
func TestRouterIsWhatTheServingGatewayHasSet(t *testing.T) {
	row := session(0, 1)
	row.Released = false
	first := Router{Pairing: 1, Term: 1, Probe: ProbeAnswered, Returns: 1}
	for name, endRun := range map[string]func(t *testing.T, serving *Table){
		"the gateway was paused": func(_ *testing.T, serving *Table) { serving.Renew(0) },
		"another gateway took over and restarted": func(t *testing.T, serving *Table) {
			other := table(1, 1)
			converge(t, serving, other)
			other.confirm(row, 2)
			converge(t, serving, other)
			converge(t, serving, table(1, 2))
		},
	} {
		t.Run(name, func(t *testing.T) {
			serving, peer := table(0, 1), table(2, 1)
			serving.confirm(row, 1)
			serving.SetRouter(row.Device, first)
			converge(t, serving, peer)
			endRun(t, serving)

			want := Router{Pairing: 1, Term: 2, Probe: ProbeFailing, Returns: 2, Independent: true, Lossy: true}
			serving.SetRouter(row.Device, want)
			own, _ := serving.Own(row.Device)
			serving.Put(own) // as for a rekey
			converge(t, serving, peer)
			for _, in := range []*Table{serving, peer} {
				if got := in.Router(row.Device, 1); got != want {
					t.Errorf("Router() = %+v, want %+v", got, want)
				}
			}
		})
	}
}

func TestRouterKeepsWhatAnEndedRunHasLearnt(t *testing.T) {
	row := session(0, 1)
	row.Released = false
	first, second := table(0, 1), table(1, 1)
	first.confirm(row, 1)
	first.SetRouter(row.Device, Router{Pairing: 1, Term: 1})
	converge(t, first, second)
	second.confirm(row, 2)
	want := Router{Pairing: 1, Term: 2, Independent: true}
	second.SetRouter(row.Device, want)
	converge(t, first, second)
	converge(t, first, table(1, 2))
	if got := first.Router(row.Device, 1); got != want {
		t.Errorf("Router() after the second gateway's restart = %+v, want %+v", got, want)
	}
}

// Renew leaves two rows with the same term and gateway, of which only the later one changes.
func TestLaterRunWinsATie(t *testing.T) {
	row := session(0, 1)
	row.Released = false
	row.Endpoint = netip.MustParseAddrPort("192.0.2.1:1")
	ours := table(0, 1)
	ours.confirm(row, 1)
	ours.Renew(0)

	row, _ = ours.Own(row.Device)
	row.Endpoint = netip.MustParseAddrPort("192.0.2.2:2")
	row.Released = true
	ours.Put(row)
	if got, _ := ours.LastHeard(row.Device); got.Endpoint != row.Endpoint {
		t.Errorf("LastHeard() has the endpoint %v, want %v", got.Endpoint, row.Endpoint)
	}
}
