// Package synthetic is the run time of the networks that are named by domains. An [Allocator] gives each name a synthetic
// address, and an [Exit] carries the flows to such addresses. docs/design/decisions.md explains both.
//
//	query ─► name server ─► Allocator ─► store, here or at another gateway
//	packet ─► engine ─► Exit ─► Allocator: the name ─► name server: the permitted addresses ─► host socket
//
// Names in this package are lower case, without a final dot.
//
// An answer is sent after 2 s even without a second copy of its entry: one hanging disk must not stop all new names.
// Only a name that has a permitted address gets an entry, which limits the writes that a device can cause. A gateway
// that cannot write, or whose part is full, asks another gateway for the address.
//
// An entry outlives its network, so the exit checks for each connection that the name still belongs to the network that
// has the address. If a merge leaves two names at one address, as after the restore of an old backup, the address is
// closed, and both names get new ones.
package synthetic

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"gatemesh/cluster"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/internal/loop"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

const (
	// copyWait limits the wait for a second copy of a new entry, so that one hanging disk does not fail the query.
	copyWait = 2 * time.Second
	// entryWait limits the wait for an entry that is still on its way from another gateway.
	entryWait = 2 * time.Second
	pollPause = 20 * time.Millisecond

	writePause    = time.Second // between two rounds of Run, so that uses are written in batches
	retryPause    = 2 * time.Second
	refusalMemory = 10 * time.Minute // how long a refused name is reported
)

// Mesh reaches other gateways, as [mesh.Mesh] does.
type Mesh interface {
	mesh.Mux
	mesh.Caller
}

// Replicas knows the stores of the other gateways, as replication.Monitor does.
type Replicas interface {
	HasBeenInSync(gateway.ID) bool
	AwaitCopies(ctx context.Context, want int, limit time.Duration) int
}

// Config configures an Allocator. All fields are required, and no function may block.
type Config struct {
	Self     gateway.ID
	Store    *cluster.Store
	Mesh     Mesh // must not run yet
	Replicas Replicas
	Live     func() []gateway.ID // the other gateways that are reachable
	Domains  func() model.DomainTable
	InUse    func() []netip.Addr // the synthetic addresses of the flows that leave at this gateway
	Log      *slog.Logger
}

// Allocator gives names their addresses, and keeps the entries that are in use from expiring.
type Allocator struct {
	cfg     Config
	wakeup  chan struct{} // capacity 1
	refusal atomic.Pointer[refusal]

	allocating singleflight.Group
	uncopied   sync.Map // has the names whose entries may exist only here yet
}

// refusal is a name that has got no address.
type refusal struct {
	at      time.Time
	network string
	device  string
	err     error
}

// NewAllocator returns an Allocator, and registers its handler with the mesh.
func NewAllocator(cfg Config) *Allocator {
	a := &Allocator{cfg: cfg, wakeup: make(chan struct{}, 1)}
	kindAllocate.Handle(cfg.Mesh, a.onAllocate)
	loop.Follow(cfg.Store.Subscribe, cluster.OfKind(cluster.KindNetwork), a.wakeup)
	return a
}

// Run writes the uses of addresses and removes unused names, until ctx ends. It has no timer in a cluster without domain
// networks and entries.
func (a *Allocator) Run(ctx context.Context) error {
	for {
		var next <-chan time.Time
		if pause := a.maintain(ctx); pause > 0 {
			next = time.After(pause)
			_ = loop.Sleep(ctx, writePause) // Wait notices the end of ctx
		}
		if !loop.Wait(ctx, a.wakeup, next) {
			return nil
		}
	}
}

// maintain is one round of Run. It returns the time until the next round, or 0 if none is needed.
func (a *Allocator) maintain(ctx context.Context) time.Duration {
	store := a.cfg.Store
	networks, _ := store.NetworksWithoutRoutes() // the check of the networks reports the error
	if !slices.ContainsFunc(networks, model.Network.HasDomains) && !store.HasSynthetic() {
		return 0
	}
	for _, address := range a.cfg.InUse() {
		store.UseSynthetic(address)
	}
	awaited, err := store.OpenSyntheticPart(ctx, a.cfg.Replicas.HasBeenInSync)
	if err = errors.Join(err, store.MaintainSynthetic(ctx)); err != nil {
		a.cfg.Log.Debug("cannot maintain the synthetic addresses", "err", err) // the store reports its own faults
	}
	if err != nil || len(awaited) > 0 {
		return retryPause
	}
	return cluster.SyntheticUseLasts / 2
}

func (a *Allocator) use(address netip.Addr) {
	if a.cfg.Store.UseSynthetic(address) {
		loop.Wake(a.wakeup)
	}
}

// Lookup returns the address of a name in a domain network, if it has one, and counts that as a use. It does not block.
func (a *Allocator) Lookup(n model.Network, name string) (netip.Addr, bool) {
	address, ok := a.cfg.Store.SyntheticAddress(name, n.DomainPrefix())
	if _, uncopied := a.uncopied.Load(name); !ok || uncopied {
		return netip.Addr{}, false
	}
	a.use(address)
	return address, true
}

// AwaitName returns the name of an address, and counts that as a use. It waits up to 2 s for the entry, because a
// device's packet can overtake it.
func (a *Allocator) AwaitName(ctx context.Context, address netip.Addr) (name string, ok bool) {
	ctx, cancel := context.WithTimeout(ctx, entryWait)
	defer cancel()
	for {
		if name, ok := a.cfg.Store.SyntheticName(address); ok {
			a.use(address)
			return name, true
		}
		if loop.Sleep(ctx, pollPause) != nil {
			return "", false
		}
	}
}

// Assign is like Lookup, but gives a new name an address, at the expense of the device or branch at the address from.
// When it returns, the entry is on a disk, and on a second one if another gateway is reachable and can write.
func (a *Allocator) Assign(ctx context.Context, n model.Network, name string, from netip.Addr) (netip.Addr, error) {
	if address, ok := a.Lookup(n, name); ok {
		return address, nil
	}
	device, err := a.cfg.Store.SyntheticHolder(from)
	if err != nil {
		return netip.Addr{}, fmt.Errorf("find the device at %s: %w", from, err)
	}
	request := allocation{Name: name, Device: device.ID}
	address, err := a.allocateHere(ctx, n, request)
	if err != nil && !errors.Is(err, cluster.ErrSyntheticShare) && !errors.Is(err, cluster.ErrSyntheticFull) {
		address, err = a.allocateElsewhere(ctx, n, request)
	}
	if err != nil {
		a.refusal.Store(&refusal{at: time.Now(), network: n.Name, device: device.Name, err: err})
	}
	return address, err
}

// allocateHere takes an address from this gateway's part, and waits for a second copy of the entry.
func (a *Allocator) allocateHere(ctx context.Context, n model.Network, request allocation) (netip.Addr, error) {
	store := a.cfg.Store
	if err := store.Refusal(); err != nil {
		return netip.Addr{}, err
	}
	if a.mayLosePart() {
		return netip.Addr{}, cluster.ErrSyntheticPart
	}
	result, err, _ := a.allocating.Do(request.Name, func() (any, error) {
		if _, err := store.OpenSyntheticPart(ctx, a.cfg.Replicas.HasBeenInSync); err != nil {
			return nil, err
		}
		a.uncopied.Store(request.Name, nil)
		defer a.uncopied.Delete(request.Name)
		address, err := store.AllocateSynthetic(ctx, n, request.Name, request.Device)
		if err != nil {
			return nil, err
		}
		a.awaitCopy(ctx)
		return address, ctx.Err()
	})
	address, _ := result.(netip.Addr)
	return address, err
}

// mayLosePart reports whether this gateway is ephemeral and cut off from a majority. The majority removes such a gateway
// by itself, and then allocates in its part.
func (a *Allocator) mayLosePart() bool {
	own, _ := a.cfg.Store.Admitted(a.cfg.Self)
	reached := 1 + len(a.cfg.Live())
	return own.Ephemeral && 2*reached < len(a.cfg.Store.CurrentGateways())
}

// awaitCopy waits until another gateway has saved this gateway's writes, or no other gateway is reachable.
func (a *Allocator) awaitCopy(ctx context.Context) {
	const recheck = 250 * time.Millisecond // of the gateways that are reachable
	ctx, cancel := context.WithTimeout(ctx, copyWait)
	defer cancel()
	for ctx.Err() == nil && len(a.cfg.Live()) > 0 {
		if a.cfg.Replicas.AwaitCopies(ctx, 1, recheck) > 0 {
			return
		}
	}
}

// kindAllocate is the mesh call that has another gateway give a name an address from its part.
const kindAllocate mesh.Method[allocation, netip.Addr] = "synthetic-allocate"

type allocation struct {
	Name   string         `cbor:"1,keyasint"`
	Device model.DeviceID `cbor:"2,keyasint"`
}

var errNoGateway = errors.New("no reachable gateway has a free address and can write")

// allocateElsewhere asks the reachable gateways whose parts have room.
func (a *Allocator) allocateElsewhere(ctx context.Context, n model.Network, request allocation) (netip.Addr, error) {
	withRoom := a.cfg.Store.SyntheticRoom(n)
	for _, to := range a.cfg.Live() {
		if !slices.Contains(withRoom, to) {
			continue
		}
		address, err := kindAllocate.Call(ctx, a.cfg.Mesh, to, request)
		if err == nil && n.DomainPrefix().Contains(address) {
			return address, nil
		}
	}
	return netip.Addr{}, errNoGateway
}

// onAllocate handles kindAllocate. The device's gateway has checked the rules, and that the name has a server.
func (a *Allocator) onAllocate(ctx context.Context, _ gateway.ID, request allocation) (netip.Addr, error) {
	n, ok := a.cfg.Domains().Match(request.Name)
	if !ok {
		return netip.Addr{}, errors.New("the name belongs to no network")
	}
	if address, ok := a.Lookup(n, request.Name); ok {
		return address, nil
	}
	return a.allocateHere(ctx, n, request)
}

// CheckRoom reports the networks that are full.
func (a *Allocator) CheckRoom() (all []api.Check) {
	for _, n := range a.cfg.Domains().Networks() {
		if a.cfg.Store.SyntheticIsFull(n) {
			all = append(all, problem.SyntheticFull.New(
				fmt.Sprintf("network %q has no address left in %s, so new names under its wildcards do not resolve",
					n.Name, n.DomainPrefix()),
				largerPrefixHint(n.Name)+", or remove the device or wildcard that has filled it; an address becomes free about a week after its last use"))
		}
	}
	return all
}

func largerPrefixHint(network string) string {
	return "give the network a larger prefix with `gatemesh network set " + network + " --synthetic-prefix PREFIX`"
}

// CheckRefusals reports the last name that this gateway has recently refused, unless CheckRoom has the cause.
func (a *Allocator) CheckRefusals() []api.Check {
	r := a.refusal.Load()
	if r == nil || time.Since(r.at) >= refusalMemory || errors.Is(r.err, cluster.ErrSyntheticFull) {
		return nil
	}
	hint := "start the gateways that are down, or remove those that are gone for good; `gatemesh status` lists them"
	if errors.Is(r.err, cluster.ErrSyntheticShare) {
		hint = "find out why the device asks for so many names, or " + largerPrefixHint(r.network)
	}
	text := fmt.Sprintf("device %q got no address for a new name in network %q: %v", r.device, r.network, r.err)
	return []api.Check{problem.SyntheticRefused.New(text, hint)}
}
