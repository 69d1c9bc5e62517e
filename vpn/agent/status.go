package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/node/loop"
	"gatemesh/node/membership/private"
)

// Values of Status.State.
const (
	Connected    = "connected"
	Degraded     = "degraded" // the tunnel answers, but the device's addresses, routes or DNS could not be set
	NotConnected = "not connected"
)

// Values of Status.Transport.
const (
	TransportUDP       = "udp"
	TransportWebSocket = "websocket"
)

// Status is what `gatemesh connect status` shows.
type Status struct {
	State   string `json:"state"`
	Reason  string `json:"reason,omitempty"`  // why the state is not Connected
	Warning string `json:"warning,omitempty"` // why the state cannot be saved
	Device  string `json:"device"`

	// Set only while the tunnel is up.
	Gateway     string  `json:"gateway,omitempty"`  // the gateway that serves the device
	Endpoint    string  `json:"endpoint,omitempty"` // HOST:PORT of the entry gateway, which may differ from Gateway
	Transport   string  `json:"transport,omitempty"`
	RoundTripMS float64 `json:"round_trip_ms,omitempty"`

	Interface string          `json:"interface,omitempty"`
	Proxy     string          `json:"proxy,omitempty"` // address of the SOCKS5 and HTTP proxy
	MTU       int             `json:"mtu"`
	Addresses []netip.Prefix  `json:"addresses"`
	Routes    []netip.Prefix  `json:"routes"`
	DNS       []netip.Addr    `json:"dns,omitempty"`
	Preferred string          `json:"preferred,omitempty"`
	Gateways  []GatewayStatus `json:"gateways"`
}

// GatewayStatus is an entry of the client's list of gateways.
type GatewayStatus struct {
	Name     string `json:"name"`
	Endpoint string `json:"endpoint"`
	Default  bool   `json:"default"` // the next search starts here, after the preferred endpoint
	Backup   bool   `json:"backup"`  // the client keeps a backup peer for this gateway
}

// Status returns the client's status. It sends a ping and reports a connection only if that ping is answered, which may take
// about a second, or longer on a slow path.
func (a *Agent) Status(ctx context.Context) Status {
	status := Status{State: NotConnected, Reason: a.connection().reason, Interface: a.options.Interface, Proxy: a.options.Proxy}
	if status.Reason == "" {
		r := a.newRace(ctx)
		r.pingEvery(a.pingGap(), 4)
		if pong := r.finish(); pong != nil {
			status.State, status.Gateway, status.RoundTripMS = Connected, pong.Gateway, float64(pong.RTT.Microseconds())/1000
			status.Endpoint, status.Transport = a.tcp.describe(a.tunnel.clusterPeer().endpoint)
		} else {
			status.Reason = reasonSilent
			a.checkNow.raise()
		}
	}
	current, state := a.connection(), a.store.State()
	if status.State == Connected && current.applyErr != nil {
		status.State, status.Reason = Degraded, current.applyErr.Error()
	}
	if current.saveErr != nil {
		status.Warning = "cannot save the state: " + current.saveErr.Error()
	}
	config := state.Config
	status.Device, status.Preferred, status.MTU = config.Name, state.preferred(), a.mtu(config)
	status.Addresses, status.Routes, status.DNS = config.Addresses, config.Routes, config.DNS
	for _, g := range config.Gateways {
		if !g.Down {
			status.Gateways = append(status.Gateways, GatewayStatus{g.Name, g.Endpoint, g.Endpoint == state.Last, g.Backup})
		}
	}
	return status
}

const (
	// maxSocketPath is the longest unix socket path that all systems support, in bytes.
	maxSocketPath = 103
	statusTimeout = 15 * time.Second
)

// Listen opens the status socket in the state directory, for this user only. It replaces the socket of a client that has
// crashed.
func (s *Store) Listen() (net.Listener, error) {
	path := filepath.Join(s.dir, socketFile)
	if len(path) > maxSocketPath {
		return nil, hintf("specify a shorter directory with --state", "the socket's path %s is longer than %d bytes", path, maxSocketPath)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, unwritable(err)
	}
	l, err := private.Listen(path)
	if err != nil {
		return nil, unwritable(err)
	}
	return l, nil
}

// ServeStatus writes the status as JSON to every connection, until ctx ends. It closes l.
func (a *Agent) ServeStatus(ctx context.Context, l net.Listener) {
	defer l.Close()
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	var requests errgroup.Group
	requests.SetLimit(8)
	for ctx.Err() == nil {
		c, err := l.Accept()
		if err != nil { // e.g. out of file descriptors; must not stop the tunnel
			_ = loop.Sleep(ctx, time.Second)
			continue
		}
		requests.Go(func() error {
			defer c.Close()
			_ = c.SetDeadline(time.Now().Add(statusTimeout))
			return json.NewEncoder(c).Encode(a.Status(ctx))
		})
	}
	_ = requests.Wait() // errors only mean that a reader disconnected
}

// ReadStatus queries the status of the client that is running on a state directory.
func ReadStatus(ctx context.Context, dir string) (Status, error) {
	c, err := private.Dial(ctx, filepath.Join(dir, socketFile))
	if errors.Is(err, fs.ErrPermission) {
		return Status{}, hintf("run this as the client's user, with sudo for instance", "not allowed to query the client on %s", dir)
	}
	if err != nil {
		return Status{}, hintf("start the client, or specify its directory with --state; if it runs as root or as a service, use sudo or an administrator account",
			"no client is running on %s", dir)
	}
	defer c.Close()
	defer context.AfterFunc(ctx, func() { _ = c.Close() })()
	_ = c.SetDeadline(time.Now().Add(statusTimeout)) // if c is closed, the read fails too
	var status Status
	if err := json.NewDecoder(io.LimitReader(c, maxStateSize)).Decode(&status); err != nil {
		return Status{}, fmt.Errorf("read the client's status: %w", err)
	}
	return status, nil
}
