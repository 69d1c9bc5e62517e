package bench

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/loop"
)

// API timeouts, after which the next gateway is tried.
const (
	quickAnswer = 3 * time.Second
	slowAnswer  = 15 * time.Second // for a change, or a list of all devices
)

// Cluster is the set of gateways under test.
type Cluster struct {
	dial    func(address string) (*api.Client, error)
	servers []server
	current atomic.Int32 // index of the server that answered last
	status  api.Status   // of the first server, before the run
	own     *processes   // nil unless Start created the cluster
}

// server is the address of a gateway's API.
type server struct{ gateway, address string }

// Reach returns the cluster of a running gateway. dial("") must return a new client for that gateway. If others is true, dial
// must also accept the admin port URL of any other gateway.
func Reach(ctx context.Context, dial func(address string) (*api.Client, error), others bool) (*Cluster, error) {
	first, err := dial("")
	if err != nil {
		return nil, err
	}
	defer first.Close()
	c := &Cluster{dial: dial}
	if c.status, err = api.ShowStatus.Call(ctx, first, "", nil); err != nil {
		return nil, err
	}
	gateways, err := api.ListGateways.Call(ctx, first, "", nil)
	c.servers = []server{{c.status.Gateway, ""}}
	for _, g := range gateways {
		if others && g.State == api.Alive && g.Admin != "" && g.ID != c.status.ID {
			c.servers = append(c.servers, server{g.Name, g.Admin})
		}
	}
	return c, err
}

// Close kills the gateways that Start has started, and deletes their data.
func (c *Cluster) Close() error {
	if c.own == nil {
		return nil
	}
	return c.own.close()
}

// asked returns the name of the gateway that answered last.
func (c *Cluster) asked() string { return c.servers[c.current.Load()].gateway }

// caller sends API requests to a cluster. Each goroutine has its own caller, so that its connections are reused: a shared client
// keeps only two.
type caller struct {
	*Cluster
	clients []*api.Client // by server index; nil until dialled
}

func (c *Cluster) newCaller() *caller { return &caller{c, make([]*api.Client, len(c.servers))} }

func (c *caller) close() {
	for _, client := range c.clients {
		if client != nil {
			client.Close()
		}
	}
}

// request is an API request to a gateway.
type request func(context.Context, *api.Client) error

// askAt sends a request to one server, with a timeout.
func (c *caller) askAt(ctx context.Context, server int, within time.Duration, f request) (err error) {
	if c.clients[server] == nil {
		if c.clients[server], err = c.dial(c.servers[server].address); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	return f(ctx, c.clients[server])
}

// ask tries the gateways in turn until one answers, so f must be safe to repeat.
func (c *caller) ask(ctx context.Context, within time.Duration, f request) (first error) {
	from := int(c.current.Load())
	for i := range c.servers {
		server := (from + i) % len(c.servers)
		err := c.askAt(ctx, server, within, f)
		if code := refusal(err); err == nil || code != "" && code != api.Unavailable {
			c.current.CompareAndSwap(int32(from), int32(server))
			return err
		}
		if first = cmp.Or(first, err); ctx.Err() != nil {
			break
		}
	}
	return first
}

// refusal returns the API error code of err, or "" if no gateway answered.
func refusal(err error) api.Code {
	if e, ok := errors.AsType[*api.Error](err); ok {
		return e.Code
	}
	return ""
}

// denied reports whether err is an authentication or permission error, for which a retry is pointless.
func denied(err error) bool {
	return refusal(err) == api.Forbidden || refusal(err) == api.Unauthenticated
}

// gateways lists the gateways. The first attempt has a short timeout, so that the other gateways can quickly report a frozen
// one.
func (c *caller) gateways(ctx context.Context) (all []api.Gateway, err error) {
	list := func(ctx context.Context, s *api.Client) (err error) {
		all, err = api.ListGateways.Call(ctx, s, "", nil)
		return err
	}
	if err = c.ask(ctx, time.Second, list); err != nil {
		err = c.ask(ctx, quickAnswer, list)
	}
	return all, err
}

// devices returns the devices whose name or other text fields contain the run's name.
func (c *caller) devices(ctx context.Context, run string) (all []api.Device, err error) {
	err = c.ask(ctx, slowAnswer, func(ctx context.Context, s *api.Client) (err error) {
		all, err = api.ListDevices.Call(ctx, s, "", api.DeviceQuery{Page: api.Page{Search: run}})
		return err
	})
	return all, err
}

// awaitCopies waits until all gateways connected to the queried gateway have acknowledged its changes.
func (c *caller) awaitCopies(ctx context.Context) error {
	return c.ask(ctx, slowAnswer, func(ctx context.Context, s *api.Client) error {
		for began := time.Now(); ; {
			sync, err := api.SyncStatus.Call(ctx, s, "", nil)
			if err != nil || !slices.ContainsFunc(sync.Peers, func(p api.SyncPeer) bool { return p.Linked && p.Behind > 0 }) {
				return err
			}
			time.Sleep(min(time.Since(began)/10, 100*time.Millisecond)) // back off: polling also loads the gateway
		}
	})
}

// watch reports gateways that go down or come up, until ctx is done.
func (r *run) watch(ctx context.Context) {
	c := r.cluster.newCaller()
	defer c.close()
	states, answers := map[string]string{}, true
	for _, g := range r.members {
		states[g.ID] = g.State
	}
	for loop.Sleep(ctx, 250*time.Millisecond) == nil {
		gateways, err := c.gateways(ctx)
		switch {
		case ctx.Err() != nil:
			return
		case err != nil && answers && len(c.servers) == 1:
			r.wentAway(c.asked(), "gateway %s does not answer, and no other can be asked; the run continues")
		case err != nil && answers:
			r.wentAway(c.asked(), "neither gateway %s nor any other answers; the run continues")
		case err == nil && !answers:
			r.note("the cluster answers again")
		}
		answers = err == nil
		if full := checkDisks(gateways); full != nil {
			r.full.Store(&full)
		}
		for _, g := range gateways {
			was := states[g.ID]
			switch states[g.ID] = g.State; {
			case g.State == was:
			case g.State == api.Alive:
				r.note("gateway %s is up", g.Name)
			case was == api.Alive:
				r.wentAway(g.Name, "gateway %s has "+g.State+"; the run continues")
			}
		}
	}
}

// wentAway records that a gateway is down, and prints an event unless this process killed it. format has one verb, for the
// gateway's name.
func (r *run) wentAway(gateway, format string) {
	r.mu.Lock()
	expected := gateway == r.killed
	r.lost = gateway
	r.mu.Unlock()
	if !expected {
		r.note(format, gateway)
	}
}

// lastDown returns the name of the last gateway that was seen to go down, or "".
func (r *run) lastDown() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lost
}
