package core

import (
	"log/slog"
	"net/netip"
	"slices"
	"testing"
	"time"

	"gatemesh/cluster/model"
	"gatemesh/cluster/placement"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/internal/peers"
	"gatemesh/node/internal/session/core/split"
	"gatemesh/node/internal/vip"
	"gatemesh/vpn"
)

// loneCore is one Core with one device. A test plays the engine and the other gateways.
type loneCore struct {
	*Core
	clock    time.Time
	around   World // what the next step is told
	activity vpn.Activity
	backlog  bool
	effects  []Effect // of all steps
}

var (
	loneDevice   = model.Key{7}
	loneEndpoint = netip.MustParseAddrPort("192.0.2.9:4000")
)

func newLoneCore() *loneCore {
	self := gateway.ID{1}
	log := slog.New(slog.DiscardHandler)
	l := &loneCore{
		clock:    time.UnixMilli(1e12),
		around:   World{Own: Own{Capacity: 10}, Settings: new(Settings)},
		activity: vpn.Activity{Silence: vpn.Never, KeyAge: vpn.Never},
	}
	l.Core = New(Config{Self: self, Table: placement.NewTable(self, 1, log), Log: log, Read: Readers{
		LinkedToPeer: func(gateway.ID) bool { return false },
		Incompatible: func() []gateway.ID { return nil },
		Device:       func(model.Key) (*model.DeviceRecord, bool) { return nil, true },
		Activity:     func(model.Key) vpn.Activity { return l.activity },
		Traffic:      func() Traffic { return Traffic{} },
		Backlog:      func() bool { return l.backlog },
		DirectTrunk:  func(gateway.ID) bool { return false },
	}}, l.clock)
	return l
}

func (l *loneCore) input(in Input) {
	l.around.Wall = l.clock
	l.effects = l.Step(l.clock, l.around, in, l.effects)
}

// pass lets time pass, with a heartbeat every 50 ms.
func (l *loneCore) pass(d time.Duration) {
	for end := l.clock.Add(d); l.clock.Before(end); l.clock = l.clock.Add(50 * time.Millisecond) {
		l.input(Heartbeat{})
		for due := l.Due(); !due.IsZero() && !due.After(l.clock); due = l.Due() {
			l.input(Tick{})
		}
	}
}

func (l *loneCore) meshEvent(kind mesh.EventKind, m mesh.Member) {
	m.Key = []byte{1}
	m.Since = l.clock
	l.around.Peers = l.around.Peers.After(l.clock, peers.Observed{Event: mesh.Event{Kind: kind, Member: m}, Wall: l.clock})
	l.input(PeerEvent{Kind: kind, ID: m.ID})
}

func (l *loneCore) peerServes(id gateway.ID) {
	report := peers.Report{Load: peers.Load{Capacity: 10}, Serving: true, Incarnation: 1}
	l.meshEvent(mesh.Heartbeat, mesh.Member{ID: id, Status: mesh.Alive, Linked: true, Synced: true, Heartbeat: report.Encode()})
}

func (l *loneCore) peerExits(id gateway.ID) {
	l.meshEvent(mesh.Down, mesh.Member{ID: id, Status: mesh.Failed, Exited: true})
}

// servedBy makes a peer serve the device, and gives this gateway the standby copy.
func (l *loneCore) servedBy(t *testing.T, id gateway.ID) {
	theirs := placement.NewTable(id, 1, nil)
	theirs.ConfirmBatched(placement.Session{Device: loneDevice, Endpoint: loneEndpoint, Handshake: l.clock}, 1)
	theirs.Publish()
	l.mergeRows(t, theirs)
	l.activity.HasImport = true
}

func (l *loneCore) mergeRows(t *testing.T, from *placement.Table) {
	for part := range from.Delta(nil) {
		if _, err := l.table.Merge(part); err != nil {
			t.Fatal(err)
		}
	}
}

func (l *loneCore) sessionEvent(kind vpn.EventKind) {
	l.input(SessionEvent{Kind: kind, Device: loneDevice, Endpoint: loneEndpoint, At: l.clock})
}

// emitted returns the effects of type E so far.
func emitted[E Effect](l *loneCore) (all []E) {
	for _, e := range l.effects {
		if e, ok := e.(E); ok {
			all = append(all, e)
		}
	}
	return all
}

// An idle device that two other gateways move during a drain stays claimed until its next keepalive.
func TestOnlyProxies(t *testing.T) {
	for name, c := range map[string]struct{ proxied, claimed, transferred, want bool }{
		"served without this gateway":  {},
		"proxied":                      {proxied: true, want: true},
		"moved between other gateways": {proxied: true, claimed: true, want: true},
		"transferred, and not heard":   {proxied: true, claimed: true, transferred: true},
		"transferred, and heard":       {proxied: true, transferred: true, want: true},
	} {
		l := newLoneCore()
		row := placement.Session{Device: loneDevice, Endpoint: loneEndpoint, Handshake: l.clock}
		if c.proxied {
			row.Proxy = l.self
		}
		theirs := placement.NewTable(gateway.ID{2}, 1, nil)
		theirs.ConfirmBatched(row, 1)
		theirs.Publish()
		if c.claimed {
			theirs.Claim([]placement.Session{row}, 2)
		}
		l.mergeRows(t, theirs)
		if c.transferred {
			l.device(loneDevice).phase = Transferred
		}
		if got := l.OnlyProxies(loneDevice); got != c.want {
			t.Errorf("%s: OnlyProxies = %t, want %t", name, got, c.want)
		}
	}
}

// A gateway without devices of its own can test its receiving only with the devices that it has just claimed.
func TestIdleGatewayTestsReceivingAfterItsClaims(t *testing.T) {
	l := newLoneCore()
	serving := gateway.ID{2}
	l.servedBy(t, serving)
	l.meshEvent(mesh.Down, mesh.Member{ID: serving, Status: mesh.Failed})
	l.pass(300 * time.Millisecond)
	l.input(NetworkProbed(l.clock))
	l.pass(100 * time.Millisecond)
	claim := slices.IndexFunc(l.effects, func(e Effect) bool { _, is := e.(TakeOver); return is })
	test := slices.IndexFunc(l.effects, func(e Effect) bool { h, _ := e.(Handshake); return h.Mode == Rehandshake })
	if l.policy().State != split.Trying {
		t.Errorf("the partition state is %d, want Trying", l.policy().State)
	}
	if claim < 0 || test < claim {
		t.Errorf("the takeover is effect %d and the handshake is effect %d, want both, in this order", claim, test)
	}
}

func TestSecondHandshakeDisplacesForeignKeys(t *testing.T) {
	for name, c := range map[string]struct{ foreignKeys, exited, alone, rekeyed, dropped, want bool }{
		"the serving gateway is cut off": {foreignKeys: true, want: true},
		"the serving gateway has exited": {foreignKeys: true, exited: true},
		"this gateway may be cut off":    {foreignKeys: true, alone: true},
		"the device has rekeyed here":    {foreignKeys: true, rekeyed: true},
		"the device leaves meanwhile":    {foreignKeys: true, dropped: true},
		"the copied keys were current":   {},
	} {
		l := newLoneCore()
		serving, third := gateway.ID{2}, gateway.ID{3}
		l.activity.Silence = 0
		l.servedBy(t, serving)
		l.meshEvent(mesh.Down, mesh.Member{ID: serving, Status: mesh.Failed, Exited: c.exited})
		pass := func() {
			if !c.alone {
				l.peerServes(third)
			}
			l.pass(150 * time.Millisecond)
		}
		pass()
		l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, At: l.clock, Imported: !c.rekeyed})
		for i := 0; c.foreignKeys && i < 2; i++ { // see mayReact
			l.input(Misrouted{Index: 99, Message: []byte{4}, From: vpn.Route{Addr: loneEndpoint}})
			pass()
		}
		// The second handshake waits until the first has succeeded, and causes no third.
		for step, want := range []bool{false, c.want, false} {
			l.effects = nil
			pass()
			if got := slices.ContainsFunc(emitted[Handshake](l), func(h Handshake) bool { return h.Mode == InitiateNow }); got != want {
				t.Errorf("%s: an InitiateNow handshake after %d completed handshakes: %t, want %t", name, step, got, want)
			}
			l.sessionEvent(vpn.Confirmed)
			if c.dropped {
				l.sessionEvent(vpn.Ended)
			}
		}
	}
}

func TestSecondHandshakeFollowsUnusedCopiedKeys(t *testing.T) {
	for _, used := range []bool{false, true} {
		l := newLoneCore()
		l.activity.Silence = 0
		l.servedBy(t, gateway.ID{2})
		l.peerServes(gateway.ID{3})
		l.meshEvent(mesh.Down, mesh.Member{ID: gateway.ID{2}, Status: mesh.Failed})
		for range 10 {
			l.peerServes(gateway.ID{3})
			l.pass(100 * time.Millisecond)
		}
		l.input(TookOver{TakeOver: emitted[TakeOver](l)[0]})
		if used {
			l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, Imported: true})
		}
		l.effects = nil
		l.peerServes(gateway.ID{3})
		l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, Initiator: true})
		l.pass(150 * time.Millisecond)
		if got := emitted[Handshake](l); (len(got) == 0) != used {
			t.Errorf("copied keys used: %t; the handshakes after the first are %+v, want some only for unused keys", used, got)
		}
	}
}

func TestLateEndDoesNotUndoATakeover(t *testing.T) {
	for _, late := range []bool{true, false} {
		l := newLoneCore()
		serving := gateway.ID{2}
		l.servedBy(t, serving)
		if late {
			l.drop(l.device(loneDevice), TestEnded, gateway.ID{})
		}
		l.peerExits(serving)
		l.pass(50 * time.Millisecond)
		l.input(SessionEvent{Kind: vpn.Ended, Device: loneDevice, Dropped: true})
		claimed := l.table.Count(l.self) == 1 && l.peek(loneDevice).phase == Claimed
		if claimed != late {
			t.Errorf("the session was dropped before the takeover: %t, but the device is claimed: %t", late, claimed)
		}
	}
}

func TestTakeoverResumesAfterABriefSilencing(t *testing.T) {
	l := newLoneCore()
	serving := gateway.ID{2}
	l.pass(50 * time.Millisecond)
	l.servedBy(t, serving)
	l.peerExits(serving)
	l.input(Changed{})
	l.around.Own.Silenced = true
	l.input(Tick{})
	l.around.Own.Silenced = false
	l.pass(50 * time.Millisecond)
	if n := len(emitted[TakeOver](l)); n != 1 {
		t.Errorf("%d takeovers, want 1", n)
	}
}

func TestSessionIsCopiedAgainAfterAFailedTransfer(t *testing.T) {
	l := newLoneCore()
	l.peerServes(gateway.ID{2})
	l.peerServes(gateway.ID{3})
	l.sessionEvent(vpn.Confirmed)
	l.pass(50 * time.Millisecond)
	first := emitted[Copy](l)[0]
	l.input(Copied{first, first.Devices})

	l.queueTransfer(l.peek(loneDevice), first.To, Rebalanced)
	l.nextBatch(l.peer(first.To.Node))
	l.input(FlowsCopied(first.To.Node))
	l.peerExits(first.To.Node)
	l.pass(50 * time.Millisecond)
	l.input(TransferEnded{To: first.To.Node, Failed: true})
	l.pass(50 * time.Millisecond)
	if copies := emitted[Copy](l); len(copies) != 2 || copies[1].To == first.To {
		t.Errorf("the copies are %v, want a second copy to the other peer", copies)
	}
}

func TestEndedSessionHasNoProxy(t *testing.T) {
	l := newLoneCore()
	proxy := gateway.ID{2}
	l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, Proxy: proxy, At: l.clock})
	l.sessionEvent(vpn.Ended)
	if l.peek(loneDevice).proxied {
		t.Error("the next handshake would be redirected to the route of the ended session")
	}
}

func TestBackoffEndsWithTheFailure(t *testing.T) {
	var r rehandshakes
	now := time.UnixMilli(1e12)
	d := new(device)
	silent := func(yield func(*device, time.Duration) bool) { yield(d, rehandshakeSilence) }
	for failure := range 2 {
		if len(r.due(split.Policy{Rehandshakes: true, Failed: now}, silent, now)) != 1 {
			t.Errorf("no re-handshake after failure %d", failure)
		}
		r.due(split.Policy{Rehandshakes: true}, silent, now.Add(time.Second)) // the gateway is back
		now = now.Add(10 * time.Second)
	}
}

// The engine has reported that a session expired, and the core takes the device over before that report arrives.
func TestLateExpiryDoesNotUndoATakeover(t *testing.T) {
	l := newLoneCore()
	serving := gateway.ID{2}
	l.servedBy(t, serving)
	l.peerExits(serving)
	l.pass(50 * time.Millisecond)
	l.activity.Confirmed = true // the imported keys
	l.sessionEvent(vpn.Ended)
	if phase := l.peek(loneDevice).phase; phase != Claimed {
		t.Errorf("the device is %v, want %v", phase, Claimed)
	}
	if n := l.table.Count(l.self); n != 1 {
		t.Errorf("this gateway serves %d devices, want 1", n)
	}
}

// The engine reports no end of a takeover that it has refused, so the core must release the row itself.
func TestRevocationReleasesAClaim(t *testing.T) {
	l := newLoneCore()
	serving := gateway.ID{2}
	l.servedBy(t, serving)
	l.peerExits(serving)
	l.pass(50 * time.Millisecond)
	claimed := l.table.Count(l.self)
	l.read.Device = func(model.Key) (*model.DeviceRecord, bool) { return nil, false }
	l.input(DevicesChanged{loneDevice})
	if left := l.table.Count(l.self); claimed != 1 || left != 0 {
		t.Errorf("this gateway serves %d devices before the revocation, and %d after it; want 1 and 0", claimed, left)
	}
}

func TestOnlyDevicesAtALostAddressGetKeepalives(t *testing.T) {
	addr := netip.MustParseAddr
	lost := addr("192.0.2.1")
	kept := addr("192.0.2.2")
	virtual := addr("192.0.2.3")
	announced := addr("192.0.2.4")
	for _, c := range []struct {
		name  string
		local netip.Addr
		proxy gateway.ID
		want  int
	}{
		{name: "the lost address", local: lost, want: 2},
		{name: "another address", local: kept},
		{name: "a virtual address", local: virtual},
		{name: "an announced address", local: announced},
		{name: "the same address at a proxy", local: lost, proxy: gateway.ID{2}},
	} {
		l := newLoneCore()
		l.around.Virtual = []vip.Status{{Addr: virtual}}
		l.around.Settings.Balancers = map[gateway.ID]Balancer{l.self: {Address: "192.0.2.4:51820", Announced: announced}}
		l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, Local: c.local, Proxy: c.proxy, At: l.clock})
		l.pass(time.Second)
		l.effects = nil
		l.input(AddressesLost{lost, virtual, announced})
		l.pass(time.Second)
		if got := len(emitted[Keepalive](l)); got != c.want {
			t.Errorf("a device that sends to %s got %d keepalives, want %d", c.name, got, c.want)
		}
	}
}

func TestBackupGatewayCallsADeviceAtALostAddress(t *testing.T) {
	lost, other := netip.MustParseAddr("192.0.2.1"), gateway.ID{2}
	for _, c := range []struct {
		name         string
		local        netip.Addr
		silence      time.Duration
		other        peers.AddressKind
		first, later int // requests within a second, and within a minute
	}{
		{name: "is not heard at the new address", local: lost, silence: time.Minute, first: 1, later: 2},
		{name: "follows", local: lost},
		{name: "sends to an unknown address", silence: time.Minute},
		{name: "would learn a private address", local: lost, silence: time.Minute, other: PrivateAddress},
	} {
		l := newLoneCore()
		report := peers.Report{Load: peers.Load{Capacity: 10}, Serving: true, Incarnation: 1, Address: c.other}
		l.meshEvent(mesh.Heartbeat, mesh.Member{ID: other, Status: mesh.Alive, Linked: true, Synced: true, Heartbeat: report.Encode()})
		l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, Local: c.local, At: l.clock})
		l.activity.Silence = 0
		l.input(BackupPeerEvent{Device: loneDevice, Endpoint: loneEndpoint})
		l.input(PathReport{Sender: other, Paths: []Path{{Device: loneDevice, Endpoint: loneEndpoint}}})
		l.pass(time.Second)
		l.effects = nil
		l.activity.Silence = c.silence
		l.input(AddressesLost{c.local})
		l.pass(time.Second)
		first := len(emitted[RequestDial](l))
		l.pass(time.Minute)
		if later := len(emitted[RequestDial](l)); first != c.first || later != c.later {
			t.Errorf("a device that %s causes %d requests at once and %d in all, want %d and %d", c.name, first, later, c.first, c.later)
		}
	}
}

func TestReconnectionYieldsToABacklog(t *testing.T) {
	l := newLoneCore()
	l.around.Settings.Admissions = []Admission{{ID: l.self}}
	l.backlog = true
	l.input(Started{map[model.Key]model.LastRoute{loneDevice: {Endpoint: loneEndpoint, Entry: l.self, Handshake: l.clock}}})
	l.pass(2 * dialRetry)
	during := len(emitted[Handshake](l))
	l.backlog = false
	l.pass(dialRetry)
	if after := len(emitted[Handshake](l)); during != 0 || after != 1 {
		t.Errorf("%d initiations during the backlog, and %d after it; want 0 and 1", during, after)
	}
}

// afterSplit returns a core that serves its device, and whose peer has just returned from a split.
func afterSplit() *loneCore {
	l := newLoneCore()
	l.sessionEvent(vpn.Confirmed)
	l.meshEvent(mesh.Down, mesh.Member{ID: gateway.ID{2}, Status: mesh.Failed})
	l.pass(100 * time.Millisecond)
	l.peerServes(gateway.ID{2})
	l.pass(100 * time.Millisecond)
	return l
}

func TestDeviceThatRevertsAfterASplitIsTakenBack(t *testing.T) {
	l := afterSplit()
	var changed []placement.Session
	l.table.Subscribe(func(rows []placement.Session) { changed = rows })
	tester := placement.NewTable(gateway.ID{2}, 1, nil)
	replicate := func() {
		for part := range tester.Delta(nil) {
			must(l.table.Merge(part))
		}
		l.input(RemoteRows(changed))
	}
	tester.ConfirmBatched(placement.Session{Device: loneDevice, Endpoint: loneEndpoint, Handshake: l.clock}, l.stamp()+1)
	tester.Publish()
	replicate()
	l.sessionEvent(vpn.Ended)
	tester.Withdraw(loneDevice)
	replicate()
	if got := emitted[Handshake](l); len(got) != 1 {
		t.Errorf("handshakes: %+v, want one", got)
	}
}

func TestHandshakeOfAClaimAfterASplitIsRepeatedOnce(t *testing.T) {
	l := afterSplit()
	l.table.Claim([]placement.Session{l.rowOf(loneDevice)}, l.stamp())
	for range 2 {
		l.input(SessionEvent{Kind: vpn.Confirmed, Device: loneDevice, Endpoint: loneEndpoint, Initiator: true})
		l.pass(rehandshakeDelay + 100*time.Millisecond)
	}
	if got := emitted[Handshake](l); len(got) != 1 {
		t.Errorf("handshakes: %+v, want one", got)
	}
}
