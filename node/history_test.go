package node_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/vpntest"
)

func (f *fleet) history(at *nodetest.Gateway, of string) api.History {
	f.t.Helper()
	h, err := at.History(context.Background(), api.HistoryQuery{Of: of})
	if err != nil || h.Warning != "" {
		f.t.Fatalf("history of %q at %s: %v %s", of, at.Name, err, h.Warning)
	}
	return h
}

// tells fails the test unless the events of a history have these texts, in this order.
func (f *fleet) tells(h api.History, want ...string) {
	f.t.Helper()
	var all []string
	for _, e := range h.Events {
		if all = append(all, e.Text); len(want) > 0 && strings.Contains(e.Text, want[0]) {
			want = want[1:]
		}
	}
	if len(want) > 0 {
		f.t.Errorf("%q is missing from\n%s", want[0], strings.Join(all, "\n"))
	}
}

func TestHistory(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	withFleet(t, "a dead gateway and a drain", 3, 6, func(f *fleet) {
		a, b, c := f.gateways[0], f.gateways[1], f.gateways[2]
		d := f.devices[slices.IndexFunc(f.devices, func(d *nodetest.Device) bool { return d.At(f.t, c) == c })]
		talk := func() {
			for range 40 {
				d.Ping(nodetest.Inner, time.Second)
			}
			time.Sleep(5 * time.Second)
		}
		talk()
		c.Disconnect()
		time.Sleep(2 * time.Second)
		talk()
		second, third := a, b
		if d.At(f.t, b) == b {
			second, third = b, a
		}
		second.Stop()
		talk()
		for range 2 { // the second time from its disk
			f.tells(f.history(third, ""), "c joined", "a and b lost contact with c: it stopped responding", "took over 2 devices of c, at most",
				second.Name+" began to drain", second.Name+" was stopped")
			h := f.history(third, d.Name)
			f.tells(h, "lost contact with c", "took over", fmt.Sprintf("%s handed", second.Name))
			var sessions []string
			for _, s := range h.Sessions[:min(3, len(h.Sessions))] {
				sessions = append(sessions, s.Gateway+" "+s.Cause)
			}
			if want := []string{"c ", second.Name + " failover", third.Name + " drain"}; !slices.Equal(sessions, want) {
				f.t.Fatalf("sessions %q, want %q", sessions, want)
			}
			if h.Sessions[1].From.Sub(*h.Sessions[0].Until).Abs() > 2*time.Second {
				f.t.Errorf("sessions do not meet: %+v", h.Sessions)
			}
			if client := d.Peer(f.t); math.Abs(float64(h.Rx+h.Tx)/float64(client.RxBytes+client.TxBytes)-1) > 0.03 {
				f.t.Errorf("%d and %d bytes, the client has %+v", h.Rx, h.Tx, client)
			}
			if slices.ContainsFunc(h.Events, func(e api.HistoryEvent) bool { return e.Kind == api.EventFailed && e.Gateway != "c" }) {
				f.t.Errorf("a stop counts as a failure: %+v", h.Events)
			}
			third.Stop()
			third.Start()
			f.Wait("a start", time.Minute, func() bool { s, err := third.Status(ctx); return err == nil && s.Ready })
		}
	})
	withFleet(t, "idle devices, a new key and an eviction", 2, 2, func(f *fleet) {
		a, d := f.gateways[0], f.devices[0]
		time.Sleep(time.Until(time.Now().Truncate(5 * time.Minute).Add(5*time.Minute + time.Second)))
		client, h := d.Peer(f.t), f.history(a, d.Name)
		if h.Rx == 0 || client.TxBytes-h.Rx > 200 || len(h.Sessions) != 1 || h.Sessions[0].Until != nil {
			f.t.Errorf("after a step: %d bytes and %+v, the client has %+v", h.Rx, h.Sessions, client)
		}
		if steps := f.history(a, "").Traffic; math.Abs(steps[len(steps)-2].Devices-1.9) > 0.15 || steps[len(steps)-1].Devices != 2 {
			f.t.Errorf("devices in the last steps: %+v", steps[len(steps)-2:])
		}
		_, public := vpntest.NewKey()
		if _, err := a.RekeyDevice(ctx, d.Name, api.NewKey{PublicKey: base64.StdEncoding.EncodeToString(public[:])}); err != nil {
			f.t.Fatal(err)
		}
		if after := f.history(a, d.Name); after.Rx < h.Rx || len(after.Sessions) != 1 || after.Sessions[0].Until == nil {
			f.t.Errorf("with a new key: %d bytes, %+v", after.Rx, after.Sessions)
		}
		f.last().Kill()
		time.Sleep(2 * time.Second)
		if _, err := a.EvictGateway(ctx, "b", api.EvictOptions{}); err != nil {
			f.t.Fatal(err)
		}
		time.Sleep(time.Second)
		f.tells(f.history(a, "b"), "b started", "a lost contact with b", "b was evicted at a")
	})
}
