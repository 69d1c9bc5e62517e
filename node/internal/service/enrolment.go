package service

import (
	"context"
	"crypto/hmac"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"gatemesh/cluster"
	"gatemesh/internal/loop"
	"gatemesh/node/api"
	"gatemesh/node/internal/session/deviceport"
	"gatemesh/vpn/agent/control"
)

// CreateEnrolKey implements [api.CreateEnrolKey].
func (s *Service) CreateEnrolKey(ctx context.Context, want api.NewEnrolKey) (out api.MintedEnrolKey, err error) {
	tags, err := cluster.Tags("").With(want.Tags, nil)
	if err != nil {
		return out, deviceError("", err)
	}
	if err := s.checkAhead(ctx, "add", cluster.Device{Name: "devices with this key", Details: cluster.Details{Tags: tags}}); err != nil {
		return out, err
	}
	keys, err := s.store.WireGuardKeys()
	if err != nil {
		return out, err
	} else if len(keys) == 0 {
		return out, errNoWireGuardKey
	}
	key, err := s.enrolKeyFor(keys[0], want.Addresses)
	if err != nil {
		return out, err
	}
	if out.EnrolKey, key.Secret, err = s.cfg.Access.CreateEnrolKey(ctx, want, keys[0].ID); err != nil {
		return out, deviceError(want.Name, err)
	}
	out.Secret, out.Addresses = key.Text(), key.Addresses
	return out, nil
}

// enrolKeyFor returns an enrol key without its secret. Devices try the given addresses first.
func (s *Service) enrolKeyFor(pinned cluster.KeyPair, addresses []string) (key control.EnrolKey, err error) {
	key = control.EnrolKey{Cluster: [8]byte(s.running.Load().Cluster.ID[:8]), Pin: deviceport.PinOf(pinned.Secret), WireGuard: pinned.Public}
	key.Addresses, err = s.enrolAddresses(addresses)
	return key, err
}

// ListEnrolKeys implements [api.ListEnrolKeys].
func (s *Service) ListEnrolKeys(ctx context.Context) ([]api.EnrolKey, error) {
	return s.cfg.Access.ListEnrolKeys(ctx)
}

// RevokeEnrolKey implements [api.RevokeEnrolKey].
func (s *Service) RevokeEnrolKey(ctx context.Context, ref string) error {
	return s.doOnce(ctx, func(ctx context.Context) error { return s.cfg.Access.RevokeEnrolKey(ctx, ref) })
}

// AnswerDevice returns a device's state. If the device is unknown and presents an enrol key, it is enrolled first. The request
// is unauthenticated. The from argument is the sender's address, for the audit log.
func (s *Service) AnswerDevice(ctx context.Context, from string, r control.DeviceRequest) control.DeviceAnswer {
	answer, err := s.answerDevice(ctx, from, r)
	for cause, state := range map[error]control.DeviceState{
		cluster.ErrNotFound: control.KeyUnknown, cluster.ErrRevoked: control.KeyEnded, cluster.ErrExpired: control.KeyExpired,
		cluster.ErrSpent: control.KeyUsedUp, cluster.ErrInvalidKey: control.DeviceRefused, errEnrolmentRefused: control.DeviceRefused,
	} {
		if errors.Is(err, cause) {
			answer.State = state
		}
	}
	if answer.State == "" {
		answer.State = control.GatewayUnavailable
	}
	if ctx.Err() == nil && (answer.State == control.GatewayUnavailable || answer.State == control.DeviceRefused) {
		s.limitedLog.Warn("cannot enrol a device", "from", from, "err", err)
	}
	return answer
}

// errEnrolmentRefused indicates that a valid enrol key cannot add a device. The reason is logged, not sent.
var errEnrolmentRefused = errors.New("enrolment refused")

func (s *Service) answerDevice(ctx context.Context, from string, r control.DeviceRequest) (control.DeviceAnswer, error) {
	if _, err := s.started(); err != nil {
		return control.DeviceAnswer{}, err
	}
	// A read-only or outdated store may lack a revocation of the device or the enrol key.
	if err := s.store.Refusal(); err != nil {
		return control.DeviceAnswer{}, err
	} else if s.store.Outdated() {
		return control.DeviceAnswer{}, errors.New("this gateway is missing changes from other gateways")
	}
	d, proven, err := s.provenDevice(r)
	switch {
	case err != nil:
		return control.DeviceAnswer{}, err
	case !proven && r.Enrol == nil:
		return control.DeviceAnswer{State: control.DeviceUnknown}, nil
	case !proven:
		failure := s.enrol(ctx, from, r)
		if d, proven, err = s.provenDevice(r); err != nil || !proven { // even if enrol failed, a duplicate may have succeeded
			return control.DeviceAnswer{}, errors.Join(failure, err)
		}
	}
	return s.describeToDevice(d)
}

// provenDevice returns the device named in a request. The second result is true if the device exists and the sender knows its
// preshared key.
func (s *Service) provenDevice(r control.DeviceRequest) (d cluster.Device, proven bool, err error) {
	d, err = s.store.Device(r.PublicKey)
	if errors.Is(err, cluster.ErrNotFound) {
		err = nil
	}
	proof := control.Proof(r.PublicKey, d.PresharedKey)
	return d, hmac.Equal(proof[:], r.Proof[:]) && d.PresharedKey != cluster.Key{}, err
}

// enrol adds the requesting device and waits briefly for replication to the other gateways.
func (s *Service) enrol(ctx context.Context, from string, r control.DeviceRequest) error {
	g, err := s.store.Grant(cluster.GrantEnrolKey, cluster.GrantIDOf(r.Enrol.Secret))
	if err != nil {
		return err
	}
	role, err := s.cfg.Access.CheckEnrolKey(g)
	if err != nil {
		return err
	}
	if err := s.checkKeyProof(g, r); err != nil {
		return err
	}
	f, err := s.planClientFile(r.PublicKey)
	if err != nil {
		return err
	}
	report := r.Enrol.Report
	applicant := cluster.Applicant{
		Key: r.PublicKey, PresharedKey: r.Enrol.PresharedKey, File: f,
		Client: cluster.Client{Version: report.Version, OS: report.OS, Hostname: report.Hostname, Backups: f.Backups},
	}
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "enrol key " + g.Name, Source: from})
	ctx = withRights(ctx, rights{role: role})
	var d cluster.Device
	want := cluster.DesiredDevice{Key: r.PublicKey, Details: map[string]string{cluster.DetailTags: string(g.Enrol.Tags)}}
	err = s.addingDevices(ctx, []cluster.DesiredDevice{want}, func() (err error) {
		d, err = s.store.EnrolDevice(ctx, g.ID, applicant)
		return err
	})
	_, taken := errors.AsType[*cluster.ExistsError](err)
	if refusal, ok := errors.AsType[*api.Error](err); taken || (ok && refusal.Code != api.Unavailable) {
		return fmt.Errorf("%w with the key %s: %w", errEnrolmentRefused, g.Name, err)
	} else if err != nil {
		return err
	}
	s.enrolledHere.Store(d.Key, g.ID)
	s.log.Info("device enrolled", "device", d.Name, "key", g.Name, "from", from, "addresses", d.Addresses, "pending", d.Enrolment.Pending)
	s.Spread(ctx)
	return nil
}

// checkKeyProof refuses an enrolment with enrol key g unless the sender proves possession of the device's private key.
func (s *Service) checkKeyProof(g cluster.Grant, r control.DeviceRequest) error {
	keys, err := s.store.WireGuardKeys()
	if err != nil {
		return err
	}
	for _, k := range keys {
		if k.ID == g.Enrol.WireGuard && r.ProvesPrivateKey(k.Secret) {
			return nil
		}
	}
	return fmt.Errorf("%w with the key %s: the sender does not prove that it has the device's private key", errEnrolmentRefused, g.Name)
}

// describeToDevice returns the state of a device, and its configuration if it may connect.
func (s *Service) describeToDevice(d cluster.Device) (control.DeviceAnswer, error) {
	answer := control.DeviceAnswer{State: control.DeviceActive, Name: d.Name, Ephemeral: d.Enrolment.Ephemeral}
	switch {
	case d.Enrolment.Pending:
		answer.State = control.DevicePending
	case !d.Enabled:
		answer.State = control.DeviceDisabled
	case s.cfg.Expiry.Expired(d):
		answer.State = control.DeviceExpired
	default:
		configs := s.ClientConfigs()
		if _, err := configs.Refresh(); err != nil {
			return control.DeviceAnswer{}, err
		}
		answer.Config, _ = configs.For(d, s.store.DeviceFile(d.Key))
	}
	return answer, nil
}

// enrolAddresses returns the addresses for a new enrol key.
func (s *Service) enrolAddresses(given []string) ([]string, error) {
	if len(given) > control.MaxEnrolAddresses {
		return nil, api.Errorf(api.Invalid, "use the address of a load balancer instead", "an enrol key holds at most %d addresses", control.MaxEnrolAddresses)
	}
	for _, address := range given {
		if !validTCPEndpoint(address) {
			return nil, api.Errorf(api.Invalid, "write it like vpn.example.org:51820", "--address %.80q is not HOST:PORT", address)
		}
	}
	gateways, err := s.fileGateways()
	if err != nil {
		return nil, err
	}
	public, err := s.publicEndpoint()
	if err != nil {
		return nil, err
	}
	all := gateways.enrolAddresses(given, public)
	if len(all) == 0 {
		return nil, api.Errorf(api.Unavailable, "start a gateway with --tcp auto, or give its address with --address",
			"no gateway has a TCP address at which devices could enrol")
	}
	return all, nil
}

// enrolAddresses lists the addresses at which devices can enrol. The given addresses come first, then the cluster's public name (if
// any), the running gateways and the stopped gateways. All devices try the addresses in this order, so most enrol at the same gateway.
// That matters because only concurrent enrolments at different gateways can exceed an enrol key's limit.
func (all fileGateways) enrolAddresses(given []string, public string) (addresses []string) {
	candidates := slices.Clone(given)
	publicHost, _, _ := net.SplitHostPort(public) // "" for none
	var running, stopped []string
	for _, g := range all {
		if _, port, err := net.SplitHostPort(g.TCPEndpoint()); err == nil && publicHost != "" {
			candidates = append(candidates, net.JoinHostPort(publicHost, port))
		}
		if g.alive {
			running = append(running, g.TCPEndpoint())
		} else {
			stopped = append(stopped, g.TCPEndpoint())
		}
	}
	for _, a := range slices.Concat(candidates, running, stopped) {
		if validTCPEndpoint(a) && !slices.Contains(addresses, a) && len(addresses) < control.MaxEnrolAddresses {
			addresses = append(addresses, a)
		}
	}
	return addresses
}

// validTCPEndpoint reports whether address is a HOST:PORT that a client would accept and could connect to.
func validTCPEndpoint(address string) bool {
	_, ok := parseEndpoint(address)
	return ok && control.Gateway{Endpoint: address}.Valid()
}

// enrolKeysOf returns the names of the usable enrol keys that would become invalid if the given WireGuard keys were retired.
func (s *Service) enrolKeysOf(keys []api.Key) (names []string, err error) {
	all, err := s.store.Grants(cluster.GrantEnrolKey)
	for _, g := range all {
		pinned := func(k api.Key) bool { return k.ID == g.Enrol.WireGuard.String() }
		if g.CheckEnrolment(s.cfg.Now()) == nil && slices.ContainsFunc(keys, pinned) {
			names = append(names, g.Name)
		}
	}
	return names, err
}

const (
	// ephemeralLife is how long an ephemeral device is kept after its last session. While a gateway is unreachable, the device
	// may be connected there, so ephemeralLifeInDoubt applies instead.
	ephemeralLife        = 30 * time.Minute
	ephemeralLifeInDoubt = 24 * time.Hour
	ephemeralCheck       = time.Minute
	settleDelay          = time.Second // delay for collecting changes into one batch
)

// ephemeralWatch tracks when ephemeral devices were last connected.
type ephemeralWatch struct {
	lastSeen      map[cluster.Key]time.Time // last time each device may have been connected, or when tracking began
	gatewayMissed time.Time                 // last time that any gateway was unreachable
}

// enrolledLoop gives enrolled devices unique names and removes expired ephemeral devices, until ctx ends. Every gateway runs the
// loop with the same result. The loop sleeps as long as no device changes and there are no ephemeral devices.
func (s *Service) enrolledLoop(ctx context.Context) error {
	ctx = cluster.WithActor(ctx, cluster.Actor{Name: "gateway", Source: "enrolled device"})
	changed := loop.NewPending[cluster.Key]()
	s.store.Subscribe(func(refs []cluster.Ref) { changed.Add(cluster.DeviceKeys(refs)...) })
	keys := s.store.EnrolledDevices()
	watch := &ephemeralWatch{lastSeen: map[cluster.Key]time.Time{}}
	for {
		var failure error
		keys = slices.DeleteFunc(append(keys, changed.Take()...), func(k cluster.Key) bool { // keys that fail are retried
			err := s.reviewDevice(ctx, k, watch.lastSeen)
			if err != nil {
				failure = err
			}
			return err == nil
		})
		err := errors.Join(failure, s.removeEphemeral(ctx, watch))
		if err != nil && ctx.Err() == nil && !errors.Is(err, cluster.ErrReadOnly) { // the store logs ErrReadOnly itself
			s.limitedLog.Warn("cannot rename or remove an enrolled device", "err", err)
		}
		var due <-chan time.Time
		if len(watch.lastSeen)+len(keys) > 0 {
			due = time.After(ephemeralCheck)
		}
		loop.Wait(ctx, changed.C, due)
		if loop.Sleep(ctx, settleDelay) != nil {
			return nil
		}
	}
}

// reviewDevice does three things for a changed device. If this gateway enrolled the device, but a concurrent enrolment at another
// gateway replaced it, reviewDevice gives the use back to the enrol key. It makes the device's name unique. And it keeps the device
// in the lastSeen map exactly while the device is subject to removal as an ephemeral device.
func (s *Service) reviewDevice(ctx context.Context, k cluster.Key, lastSeen map[cluster.Key]time.Time) error {
	d, err := s.store.Device(k)
	if errors.Is(err, cluster.ErrNotFound) {
		delete(lastSeen, k)
		s.enrolledHere.Delete(k)
		return nil
	} else if err != nil {
		return err
	}
	if id, ok := s.enrolledHere.Load(k); ok {
		replaced, err := s.store.RefundIfReplaced(ctx, id.(cluster.GrantID), k)
		if replaced { // delete the entry even on error, so that a use is never refunded twice
			s.enrolledHere.Delete(k)
		}
		if err != nil {
			return err
		}
	}
	_, known := lastSeen[k]
	// An ephemeral device that is disabled or has an expiry is never removed. Its client could otherwise enrol again, and so escape
	// the restriction.
	if !d.Enrolment.Ephemeral || !d.Enabled || !d.Expires.IsZero() {
		delete(lastSeen, k)
	} else if !known {
		lastSeen[k] = time.Now()
	}
	return s.store.SettleName(ctx, d.Name)
}

// removeEphemeral removes the ephemeral devices tracked by w that have been without a session for too long.
func (s *Service) removeEphemeral(ctx context.Context, w *ephemeralWatch) error {
	if len(w.lastSeen) == 0 {
		return nil
	}
	gateways, err := s.fileGateways()
	if err != nil {
		return err
	}
	connected := func(k cluster.Key) bool {
		_, ok := s.cfg.SessionStats.ConnectedAt(k)
		return ok
	}
	for _, k := range w.observe(time.Now(), gateways, connected) {
		if err := s.store.RemoveDevice(ctx, k); err != nil && !errors.Is(err, cluster.ErrNotFound) {
			return err
		}
		delete(w.lastSeen, k)
		s.log.Info("ephemeral device removed", "id", cluster.KeyString(k))
	}
	return nil
}

// observe records which gateways are alive and which devices are connected, and returns the devices to remove. Idle time accumulates
// only while a majority of the gateways is alive. Otherwise this gateway may be cut off, and the devices may be connected elsewhere.
func (w *ephemeralWatch) observe(now time.Time, gateways fileGateways, connected func(cluster.Key) bool) (remove []cluster.Key) {
	alive := 0
	for _, g := range gateways {
		if g.alive {
			alive++
		}
	}
	if alive < len(gateways) {
		w.gatewayMissed = now
	}
	for k, seen := range w.lastSeen {
		switch idle := now.Sub(seen); {
		case connected(k), 2*alive <= len(gateways):
			w.lastSeen[k] = now
		case idle >= ephemeralLifeInDoubt, idle >= ephemeralLife && now.Sub(w.gatewayMissed) >= ephemeralLife:
			remove = append(remove, k)
		}
	}
	return remove
}
