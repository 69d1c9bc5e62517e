package node

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"gatemesh/cluster"
	"gatemesh/cluster/disk"
	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/mesh"
	"gatemesh/node/api"
	"gatemesh/node/internal/membership/datadir"
	"gatemesh/node/internal/monitor/devices"
	"gatemesh/node/internal/monitor/history"
	"gatemesh/node/internal/network/routers"
	"gatemesh/node/internal/session"
	"gatemesh/vpn"
)

// eventRecorder writes gateway and mesh events to the history.
type eventRecorder struct {
	*history.History
	self      gateway.ID
	store     *cluster.Store
	downPeers sync.Map // gateway.ID of the gateways that are down
}

func (n *Node) openHistory() {
	h := history.New(history.Config{
		Self:        n.self,
		View:        n.peers.View,
		Dir:         filepath.Join(n.cfg.Data, datadir.HistoryDir),
		Limits:      n.historyLimits,
		Spare:       n.spareForHistory,
		Now:         n.cfg.Now,
		EarliestNow: n.store.EarliestNow,
		Log:         n.log,
	})
	n.history = &eventRecorder{History: h, self: n.self, store: n.store}
	n.onClose("history", n.history.Close)
	n.events.Keep = n.history.onEvent
	limits := []string{model.SettingHistoryDays, model.SettingHistoryDetailDays, model.SettingHistoryMB}
	n.store.Subscribe(func(refs []cluster.Ref) {
		isLimit := func(r cluster.Ref) bool { return r.Kind == cluster.KindSetting && slices.Contains(limits, r.ID) }
		if slices.ContainsFunc(refs, isLimit) {
			n.history.LimitsChanged()
		}
	})
}

// retention returns a setting that limits what is kept. An unreadable setting counts as unlimited, because deletion is
// irreversible.
func (n *Node) retention(setting string) int {
	const unlimited = 1 << 20 // days or MB
	v, err := strconv.Atoi(n.store.AdminSetting(setting))
	if err != nil || v < 0 {
		return unlimited
	}
	return min(v, unlimited)
}

func (n *Node) historyLimits() history.Limits {
	return history.Limits{
		Days:     n.retention(model.SettingHistoryDays),
		FineDays: n.retention(model.SettingHistoryDetailDays),
		Bytes:    int64(n.retention(model.SettingHistoryMB)) * 1e6,
	}
}

// spareForHistory returns the disk space that the history may still use: the free space, minus 1.5 times the free space
// that the store needs. This margin makes the history shrink well before the store turns read-only.
func (n *Node) spareForHistory() int64 {
	free, _, err := disk.Measure(n.cfg.Data)
	if err != nil {
		return math.MaxInt64
	}
	return int64(min(free, math.MaxInt64)) - int64(n.store.Room().Needed*3/2)
}

// startHistory attaches the history to the engine and the mesh, and records the start event. The mesh must not be
// running yet.
func (n *Node) startHistory(engine *vpn.Engine, peers *mesh.Mesh) {
	n.history.Handle(peers)
	e := history.Event{
		Kind:    api.EventStarted,
		Gateway: n.self,
		Name:    n.membership.Self().Name,
		Text:    "version " + n.cfg.Version,
	}
	if alive, stopped := n.history.LastRun(); !alive.IsZero() && !stopped {
		e.Kind = api.EventRecovered
		e.Text = "its process crashed or was killed; " + e.Text
		if up, ok := uptime(); ok && up < n.cfg.Now().Sub(alive) {
			e.Text = fmt.Sprintf("its host went down, and came back up %v before the gateway started; version %s",
				up.Round(time.Second), n.cfg.Version)
		}
	}
	n.history.Record(e)
	n.history.Attach(servedCounter{engine, n.sessions}, peers)
}

// servedCounter wraps the engine so that Count includes only the devices that this gateway serves. Each device is then
// counted at only one gateway, and the history can sum the counts of all gateways.
type servedCounter struct {
	history.Engine
	sessions *session.Manager
}

func (c servedCounter) Count() int { return c.sessions.Served() }

// uptime returns the host's uptime. It works on Linux only.
func uptime() (time.Duration, bool) {
	var seconds float64
	b, _ := os.ReadFile("/proc/uptime")
	_, err := fmt.Sscan(string(b), &seconds)
	return time.Duration(seconds * float64(time.Second)), err == nil
}

// stop records the stop event and flushes it while other gateways are still connected. If ctx is already cancelled, a
// component has failed, and stop also records that error.
func (c *eventRecorder) stop(ctx context.Context) {
	if err := context.Cause(ctx); err != nil {
		c.Record(history.Event{
			Kind:    api.EventUnready,
			Gateway: c.self,
			Text:    "it stopped with an error: " + api.HideSecrets(err.Error()),
		})
	}
	c.Record(history.Event{Kind: api.EventStopped, Gateway: c.self})
	c.Flush(ctx)
}

// onEvent copies some of the events that `gatemesh monitor` shows into the history. It copies only kinds that are
// infrequent and that the history does not get from another source.
func (c *eventRecorder) onEvent(e api.Event) {
	switch e.Kind {
	case api.EventDrained:
		e.Text = ""
		if e.Count == 0 {
			return
		}
	case api.EventRotated: // every gateway reports it; record it as one event
		e.GatewayID = ""
	case api.EventReady, api.EventUnready, api.EventProbe, api.EventDraining,
		api.EventLeft, api.EventExpired, api.EventFiring, api.EventAlertResolved:
	default:
		return
	}
	about, _ := gateway.ParseID(e.GatewayID) // zero: none
	event := history.Event{Kind: e.Kind, Gateway: about, Text: e.Text, Devices: e.Count, Isolation: e.Isolation}
	if e.About != nil {
		d, _ := c.store.FindDevice(*e.About) // after an error the key is zero
		event = event.About(d.Key)
	}
	c.Record(event)
}

// onSwitch records that this gateway has made the other router of a branch active. The event is in the history of the
// cluster and of the primary.
func (c *eventRecorder) onSwitch(s routers.Switch) {
	c.Record(history.Event{Kind: api.EventSwitched, Text: s.String()}.About(s.Branch.Key))
}

// onMeshEvent records that a gateway has gone down or returned, or that this gateway has stalled. The argument doubtful
// says that this gateway may be cut off, and the other gateway may still run.
func (c *eventRecorder) onMeshEvent(e mesh.Event, doubtful bool) {
	c.OnMeshEvent(e)
	about := e.Member.ID
	switch e.Kind {
	case mesh.Down:
		down := history.Event{Kind: api.EventFailed, Gateway: about}
		switch {
		case e.Member.Stopped:
			down.Kind = api.EventStopped
		case e.Member.Exited:
			down.Text = "its process has ended"
		case doubtful:
			down.Kind = api.EventUnreachable
		default:
			down.Text = "it stopped responding; its host or the network has failed"
		}
		c.downPeers.Store(e.Member.ID, true)
		c.Record(down)
	case mesh.Up:
		if _, was := c.downPeers.LoadAndDelete(e.Member.ID); was {
			c.Record(history.Event{Kind: api.EventUp, Gateway: about})
		}
	case mesh.Stalled:
		text := fmt.Sprintf("its process did not run for %v: the machine was paused or overloaded",
			e.Gap.Round(100*time.Millisecond))
		c.Record(history.Event{Kind: api.EventStalled, Gateway: c.self, Text: text})
	default:
	}
}

// onArrival implements [devices.CollectorConfig.Migrated].
func (c *eventRecorder) onArrival(a devices.Migration) {
	c.Record(history.Event{
		Time:    cmp.Or(a.Time, 1),
		Kind:    a.Cause,
		Gateway: a.From,
		Devices: a.Devices,
		Gap:     a.Gap,
		Version: a.Version,
	})
}
