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

// serve runs the engine on the current device, and maintains the host's network configuration meanwhile.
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

// onHost moves devices to other gateways while the host's configuration is broken, and logs when a problem begins or ends.
func (d *dataplane) onHost(h tun.Host, sessions *session.Manager) {
	log, was := d.cfg.Log, d.reported
	d.reported = h
	var why string
	if h.Fault != nil {
		why = "its host cannot be configured for forwarding: " + h.Fault.Error()
	}
	switch changed := sessions.SetFault(session.HostBroken, why); {
	case changed && h.Fault != nil:
		log.Error("cannot configure the host for forwarding; devices move to other gateways", "err", h.Fault, "hint", service.CheckForwarding(h).Hint)
	case changed:
		log.Info("host is configured again; serving devices")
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

// checkEcho returns an error if the userspace data plane cannot send pings. A [Config.TUN] test device needs no host sockets.
func (d *dataplane) checkEcho() error {
	if d.cfg.TUN != nil {
		return nil
	}
	return tun.CheckEcho()
}

// thisHost identifies the machine. It prefers the kernel's boot ID, which containers and namespaces share despite different host
// names.
func thisHost() string {
	if id, err := os.ReadFile("/proc/sys/kernel/random/boot_id"); err == nil {
		return string(id)
	}
	name, _ := os.Hostname() // on error, gateways count as sharing a host, which is the safe assumption
	return name
}

// hostID hashes host to a value short enough to send in every heartbeat.
func hostID(host string) uint64 {
	sum := sha256.Sum256([]byte(host))
	return binary.BigEndian.Uint64(sum[:])
}
