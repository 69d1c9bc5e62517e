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

// How long one gateway may take to answer before the next is asked.
const (
	quickAnswer = 3 * time.Second
	slowAnswer  = 15 * time.Second // a change, or a list of all devices
)

// Cluster is the gateways that a run loads.
type Cluster struct {
	dial    func(address string) (*api.Client, error)
	servers []server
	current atomic.Int32 // index of the server that has answered last
	status  api.Status   // at the first server, before the run
	own     *processes   // nil: the cluster is somebody's
}

// server is the address of a gateway's API.
type server struct{ gateway, address string }

// Reach returns the cluster of a running gateway. dial returns a new client of that gateway for the address "", and
// of another gateway for the URL of its admin port; others is false if it cannot do the latter.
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

// Close ends the gateways that Start has started, and deletes their data.
func (c *Cluster) Close() error {
	if c.own == nil {
		return nil
	}
	return c.own.close()
}

// asked returns the name of the gateway that has answered last.
func (c *Cluster) asked() string { return c.servers[c.current.Load()].gateway }

// caller asks a cluster. It is for one goroutine, which so keeps its connections: a shared client keeps only two.
type caller struct {
	*Cluster
	clients []*api.Client // by server; nil: not dialled yet
}

func (c *Cluster) newCaller() *caller { return &caller{c, make([]*api.Client, len(c.servers))} }

func (c *caller) close() {
	for _, client := range c.clients {
		if client != nil {
			client.Close()
		}
	}
}

// request is something to ask of a gateway.
type request func(context.Context, *api.Client) error

// askAt asks at one server.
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

// ask asks one gateway after the other until one answers, so f must do no harm if it is repeated.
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

// refusal returns the code with which a gateway has refused a request; "" if none has answered.
func refusal(err error) api.Code {
	if e, ok := errors.AsType[*api.Error](err); ok {
		return e.Code
	}
	return ""
}

// denied reports whether asking again is of no use.
func denied(err error) bool {
	return refusal(err) == api.Forbidden || refusal(err) == api.Unauthenticated
}

// gateways is impatient at first, so that the others soon tell of a gateway that has frozen.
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

// devices returns those whose names, or other texts, contain the name of a run.
func (c *caller) devices(ctx context.Context, run string) (all []api.Device, err error) {
	err = c.ask(ctx, slowAnswer, func(ctx context.Context, s *api.Client) (err error) {
		all, err = api.ListDevices.Call(ctx, s, "", api.DeviceQuery{Page: api.Page{Search: run}})
		return err
	})
	return all, err
}

// awaitCopies returns when all gateways that are connected to the one that is asked have acknowledged its changes.
func (c *caller) awaitCopies(ctx context.Context) error {
	return c.ask(ctx, slowAnswer, func(ctx context.Context, s *api.Client) error {
		for began := time.Now(); ; {
			sync, err := api.SyncStatus.Call(ctx, s, "", nil)
			if err != nil || !slices.ContainsFunc(sync.Peers, func(p api.SyncPeer) bool { return p.Linked && p.Behind > 0 }) {
				return err
			}
			time.Sleep(min(time.Since(began)/10, 100*time.Millisecond)) // asking costs the gateway time, too
		}
	})
}

// watch tells of gateways that go and come, until ctx ends.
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
			r.wentAway(c.asked(), "gateway %s does not answer, and no other can be asked; the run goes on")
		case err != nil && answers:
			r.wentAway(c.asked(), "neither gateway %s nor any other answers; the run goes on")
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
				r.wentAway(g.Name, "gateway %s has "+g.State+"; the run goes on")
			}
		}
	}
}

// wentAway notes the loss of a gateway, unless this process has caused it. format has a place for its name.
func (r *run) wentAway(gateway, format string) {
	r.mu.Lock()
	expected := gateway == r.killed
	r.lost = gateway
	r.mu.Unlock()
	if !expected {
		r.note(format, gateway)
	}
}

// lastLost returns the name of the last gateway that was seen to go; "": none.
func (r *run) lastLost() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lost
}
