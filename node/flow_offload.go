package node

import (
	"context"
	"errors"

	"gatemesh/node/api"
	"gatemesh/vpn"
	"gatemesh/vpn/offload"
)

// flowOffload is the outcome of Config.FlowOffload. The zero value stands for a gateway without that flag.
type flowOffload struct {
	open     *offload.Offload // nil: all packets go through the kernel
	obstacle error            // why there is no Offload
}

// openFlowOffload opens flow offload if that is configured and possible, and adds it to the engine's configuration. A
// gateway that cannot have flow offload runs without it.
func (n *Node) openFlowOffload(plane *dataplane, engine *vpn.Config) (f flowOffload) {
	if !n.cfg.FlowOffload {
		return f
	}
	log := n.log.With("component", "offload")
	if plane.kernel.Load() == nil || n.cfg.SimulatedHost {
		f.obstacle = errors.New("it needs the data plane tun")
	} else {
		f.open, f.obstacle = offload.Open(log)
	}
	if f.obstacle != nil {
		log.Warn("flow offload is off", "reason", f.obstacle)
		return f
	}
	n.onClose("flow offload", f.open.Close)
	engine.Offload = f.open
	engine.Bind = f.open.Bind()
	return f
}

func (f flowOffload) run(ctx context.Context) error {
	if f.open != nil {
		f.open.Run(ctx)
	}
	return nil
}

// describe returns nil without Config.FlowOffload.
func (f flowOffload) describe() *api.FlowOffload {
	s := offload.Status{Obstacle: f.obstacle}
	if f.open != nil {
		s = f.open.Status()
	} else if f.obstacle == nil {
		return nil
	}
	out := &api.FlowOffload{
		On:          s.Obstacle == nil,
		ShortLeases: s.Unreported,
		Interfaces:  append([]string{}, s.Cards...),
		Flows:       s.Flows,
		Received:    s.Received,
		Sent:        s.Sent,
		Dropped:     s.Dropped,
	}
	if s.Obstacle != nil {
		out.Reason = s.Obstacle.Error()
	}
	return out
}
