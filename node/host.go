package node

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"os"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/service"
	"gatemesh/node/session"
	"gatemesh/vpn"
	"gatemesh/vpn/tun"
)

// serve runs the engine on the current device, and meanwhile keeps the host set up for it.
func (d *dataplane) serve(ctx context.Context, engine *vpn.Gateway, sessions *session.Manager) error {
	watch, stop := context.WithCancel(ctx)
	defer stop()
	var g errgroup.Group
	g.Go(func() error { defer stop(); return engine.Run(ctx) })
	if k := d.kernel.Load(); k != nil {
		k.Watch(watch, func(h tun.Host) { d.onHost(h, sessions) })
	}
	return g.Wait()
}

// onHost hands the devices over while the host is not set up, and logs when a problem begins or ends.
func (d *dataplane) onHost(h tun.Host, sessions *session.Manager) {
	log, was := d.cfg.Log, d.reported
	d.reported = h
	var why string
	if h.Fault != nil {
		why = "its host cannot be kept set up to forward: " + h.Fault.Error()
	}
	switch changed := sessions.SetFault(session.HostBroken, why); {
	case changed && h.Fault != nil:
		log.Error("cannot keep the host set up; devices move to other gateways", "err", h.Fault, "hint", service.CheckForwarding(h).Hint)
	case changed:
		log.Info("host is set up again; serving devices")
	}
	switch c := service.CheckFirewall(h); {
	case (len(h.Blocking) > 0) == (len(was.Blocking) > 0):
	case len(h.Blocking) > 0:
		log.Warn("firewall blocks devices", "problem", c.Text, "hint", c.Hint)
	default:
		log.Info("firewall no longer blocks devices")
	}
}

// host returns the state of the host; false if the data plane does not depend on it.
func (d *dataplane) host() (tun.Host, bool) {
	if k := d.kernel.Load(); k != nil {
		return k.Host(), true
	}
	return tun.Host{}, false
}

// checkEcho returns why the userspace data plane cannot ping. The device of [Config.TUN] uses no sockets of this host.
func (d *dataplane) checkEcho() error {
	if d.cfg.TUN != nil {
		return nil
	}
	return tun.CheckEcho()
}

// thisHost identifies the machine. Containers and namespaces have names of their own, but share the kernel's boot ID.
func thisHost() string {
	if id, err := os.ReadFile("/proc/sys/kernel/random/boot_id"); err == nil {
		return string(id)
	}
	name, _ := os.Hostname() // without one, gateways count as sharing a host: the safe side
	return name
}

// hostID is short enough for each heartbeat.
func hostID(host string) uint64 {
	sum := sha256.Sum256([]byte(host))
	return binary.BigEndian.Uint64(sum[:])
}
