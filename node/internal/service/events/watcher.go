package events

import (
	"context"
	"fmt"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/placement"
	"gatemesh/node/api"
	"gatemesh/node/api/rpc"
	"gatemesh/node/internal/session"
)

// Sessions is the part of [session.Manager] that this package uses.
type Sessions interface {
	Gateways() []session.Gateway
	Table() *placement.Table
}

// WatcherConfig holds the dependencies of a Watcher. All fields are required.
type WatcherConfig struct {
	Sessions Sessions
	Events   *Broadcaster
	Store    *cluster.Store
}

// Watcher counts the changes of a store and of the sessions. Web pages and caches compare its versions.
type Watcher struct {
	cfg WatcherConfig

	changes storeChanges
}

// NewWatcher returns a Watcher.
func NewWatcher(cfg WatcherConfig) *Watcher {
	s := &Watcher{cfg: cfg}
	cfg.Store.Subscribe(s.changes.count)
	return s
}

// Routes connects each operation of this package to the method that implements it.
func (s *Watcher) Routes(r *rpc.Router) {
	rpc.ServeStream(r, api.Watch, s.Watch)
}

// Watchers poll counters, so they add no cost to writes or handshakes.
const (
	watchPoll = 250 * time.Millisecond
	watchBeat = 2 * time.Second
)

// StoreVersion counts the changed entities of each topic.
type StoreVersion struct{ Devices, Gateways, Other uint64 }

// storeChanges maintains the StoreVersion of a store.
type storeChanges struct {
	mu      sync.Mutex // guards version
	version StoreVersion
}

func (c *storeChanges) count(refs []cluster.Ref) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, r := range refs {
		switch r.Kind {
		case cluster.KindDevice:
			c.version.Devices++
		case cluster.KindGateway, cluster.KindAdmission:
			c.version.Gateways++
		default:
			c.version.Other++
		}
	}
}

func (c *storeChanges) read() StoreVersion {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.version
}

// StoreVersion returns the current counts. They only grow.
func (s *Watcher) StoreVersion() StoreVersion { return s.changes.read() }

// GatewayVersion changes whenever a gateway is modified, comes up, goes down, or starts or stops accepting devices.
type GatewayVersion struct {
	stored uint64
	living string
}

// GatewayVersion returns the version of the gateways, given the live gateways.
func (s *Watcher) GatewayVersion(living []session.Gateway) GatewayVersion {
	var b []byte
	for _, g := range living {
		b = fmt.Append(append(b, g.Node[:]...), g.Takes, g.Capacity, g.Run)
	}
	return GatewayVersion{s.changes.read().Gateways, string(b)}
}

// watched is the state of each topic.
type watched struct {
	StoreVersion
	members   GatewayVersion
	turnover  uint64
	connected int // number of connected devices; it falls when session keys expire, which turnover does not count
}

func (s *Watcher) watched() watched {
	living := s.cfg.Sessions.Gateways()
	w := watched{
		StoreVersion: s.changes.read(),
		members:      s.GatewayVersion(living),
		turnover:     s.cfg.Sessions.Table().Turnover(),
	}
	for _, g := range living {
		w.connected += g.Sessions
	}
	return w
}

// since returns the topics that differ between w and an earlier state.
func (w watched) since(was watched) []string {
	topics := []string{}
	add := func(topic string, changed bool) {
		if changed {
			topics = append(topics, topic)
		}
	}
	add(api.TopicDevices, w.Devices != was.Devices)
	add(api.TopicSessions, w.turnover != was.turnover || w.connected != was.connected)
	add(api.TopicGateways, w.members != was.members)
	add(api.TopicOther, w.Other != was.Other)
	return topics
}

// Watch implements [api.Watch].
func (s *Watcher) Watch(ctx context.Context, f func(api.ChangedTopics) error) error {
	tick := time.NewTicker(watchPoll)
	defer tick.Stop()
	was := s.watched()
	for quiet := watchBeat; ; quiet += watchPoll {
		is := s.watched()
		if topics := is.since(was); len(topics) > 0 || quiet >= watchBeat {
			if err := f(api.ChangedTopics{Topics: topics}); err != nil {
				return err
			}
			was = is
			quiet = 0
		}
		select {
		case <-ctx.Done():
			return nil
		case <-s.cfg.Events.closed:
			return nil
		case <-tick.C:
		}
	}
}
