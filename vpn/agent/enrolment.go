package agent

import (
	"cmp"
	"crypto/rand"
	"errors"
	"slices"

	"gatemesh/vpn/agent/control"
)

// enrolment is the part of the state of a device that adds itself. It is zero for a device that was started from a file.
type enrolment struct {
	// Key is kept, so that the copies of an image and an ephemeral device can enrol again.
	Key       control.EnrolKey `json:"key"`
	Machine   Machine          `json:"machine"`             // on which the device's keys were made
	Accepted  bool             `json:"accepted,omitempty"`  // a gateway has said that the cluster has the device
	Ephemeral bool             `json:"ephemeral,omitempty"` // the device enrols again when the cluster has removed it
	Copied    bool             `json:"copied,omitempty"`    // the state directory had the device of another machine
	// Barred says that the device was pending, disabled or expired at the last answer, and has not connected since. If it is
	// removed then, that was on purpose, and even an ephemeral device does not enrol again.
	Barred bool `json:"barred,omitempty"`
	// Used has hashes of the enrol keys and pins that the state directory has had, the oldest first. A service may name an old
	// key at every boot, and an evicted gateway may have the pin of that key.
	Used []string `json:"used,omitempty"`
	// NamedPin is that of a further enrol key that was named for the device. It is accepted until the next configuration
	// arrives, and so leads a device back that has missed a new WireGuard key.
	NamedPin control.Pin `json:"named_pin,omitzero"`
}

func (e enrolment) exists() bool { return e.Key.Secret != "" }

// maxUsed bounds enrolment.Used.
const maxUsed = 256

func hashPin(p control.Pin) string { return hashIdentifier(string(p[:])) }

// used returns Enrolment.Used with the present enrol key and pin. Beyond maxUsed it drops entries from the middle, since the
// oldest key is the likeliest to be named again.
func (s *State) used() []string {
	if !s.Enrolment.exists() {
		return nil
	}
	pin, _ := s.devicePort()
	all := distinct(slices.Concat(s.Enrolment.Used, []string{hashIdentifier(s.Enrolment.Key.Secret), hashPin(pin)}))
	if excess := len(all) - maxUsed; excess > 0 {
		return slices.Delete(all, maxUsed/2, maxUsed/2+excess)
	}
	return all
}

// isNew reports whether the device has never used k, and the pin of k is not a pin that has been replaced.
func (s *State) isNew(k control.EnrolKey) bool {
	used := s.used()
	pin, _ := s.devicePort()
	return !slices.Contains(used, hashIdentifier(k.Secret)) && (k.Pin == pin || !slices.Contains(used, hashPin(k.Pin)))
}

// applying reports whether no gateway has accepted the device yet.
func (s *State) applying() bool { return s.Enrolment.exists() && !s.Enrolment.Accepted }

// configured reports whether the device has a configuration. A device that awaits approval has none.
func (s *State) configured() bool { return len(s.Config.Addresses) > 0 }

// devicePort returns the pin of the gateways' device port, zero if it is not known, and the addresses to try.
func (s *State) devicePort() (control.Pin, []string) {
	var listed []string
	for _, g := range s.Config.Gateways {
		listed = append(listed, g.TCP)
	}
	return cmp.Or(s.Config.Pin, s.Enrolment.Key.Pin), distinct(slices.Concat(listed, s.Enrolment.Key.Addresses))
}

// deviceRequest asks for the device's state. It also enrols the device, unless somebody may have removed it on purpose.
func (s *State) deviceRequest(report control.Report) control.DeviceRequest {
	var enrolKey *control.EnrolKey
	if e := &s.Enrolment; s.applying() || e.Ephemeral && !e.Barred {
		enrolKey = &e.Key
	}
	return control.NewDeviceRequest(s.PrivateKey, s.PresharedKey, enrolKey, report)
}

// accept records an answer that says that the cluster has the device.
func (s *State) accept(answer control.DeviceAnswer) {
	active := answer.State == control.DeviceActive
	s.newer = nil
	if s.Enrolment.exists() {
		s.Enrolment.Accepted, s.Enrolment.Ephemeral, s.Enrolment.Barred = true, answer.Ephemeral, !active
	}
	if s.Config.Name = answer.Name; !active {
		return
	}
	if endpoints := endpointsOf(answer.Config.Gateways); !s.configured() && len(endpoints) > 0 {
		s.WorkingKey, s.FileEndpoint = answer.Config.ClusterKey, endpoints[0]
	}
	s.follow(answer.Config)
}

// startingState returns the state of a client that was given no file. saved is the directory's device, and unanswered the
// state of an enrolment that no gateway has accepted. Either may be zero, but without o.Key not both. previous is the device
// that saved has replaced, or zero.
func (o OpenOptions) startingState(saved, unanswered, previous State) (State, error) {
	e := &saved.Enrolment
	switch hasDevice := saved.PrivateKey != (key{}); {
	case !hasDevice && o.Key == nil:
		return o.application(unanswered.Enrolment.Key, saved, unanswered), nil
	case o.Key == nil && !e.exists():
		return saved, nil
	case o.Key == nil:
		// A copy saves a new key only with its unanswered enrolment, and install-service names the key only once.
		u := unanswered.Enrolment
		if u.Copied && u.Key.Cluster == e.Key.Cluster && !u.Machine.differs(o.Machine) && saved.isNew(u.Key) {
			e.Used = saved.used()
			e.Key, e.NamedPin = u.Key, u.NamedPin
		}
	case !hasDevice || o.Replace:
		return o.application(*o.Key, saved, unanswered), nil
	case !e.exists():
		return State{}, ErrOtherDevice
	case o.Key.Cluster != e.Key.Cluster:
		return State{}, errOtherCluster
	case saved.isNew(*o.Key):
		e.Used = saved.used()
		e.Key, e.NamedPin = *o.Key, o.Key.Pin
	}
	moved, before := e.Machine.differs(o.Machine), previous.Enrolment
	back := moved && !before.Machine.differs(o.Machine) && (o.SameDevice || before.Machine.sharesMAC(o.Machine))
	switch {
	case e.Copied && before.exists() && (back || o.SameDevice && !moved):
		// Only the identity returns. The previous configuration may have keys that the cluster has left since.
		state := o.successor(saved, State{})
		state.PrivateKey, state.PresharedKey = previous.PrivateKey, previous.PresharedKey
		state.Enrolment.Accepted, state.Enrolment.Machine = true, before.Machine.updated(e.Machine).updated(o.Machine)
		e.Machine = e.Machine.updated(o.Machine)
		state.newer = &saved
		return state, nil
	case o.SameDevice || !moved:
		e.Machine, e.Copied = e.Machine.updated(o.Machine), e.Copied && !o.SameDevice
		return saved, nil
	}
	state := o.successor(saved, unanswered)
	state.Enrolment.Copied = true
	return state, nil
}

// successor returns the state of a new device that finds the cluster as saved does.
func (o OpenOptions) successor(saved, unanswered State) State {
	current := saved.Enrolment.Key
	current.Pin, current.Addresses = saved.devicePort()
	state := o.application(current, saved, unanswered)
	state.Enrolment.NamedPin = saved.Enrolment.NamedPin
	return state
}

var errOtherCluster = errors.New("belongs to a device of another cluster than the enrol key")

// application returns the state of a new device. It takes the keys of an unanswered enrolment on this machine, because a
// gateway may have added that device although the answer was lost.
func (o OpenOptions) application(enrolKey control.EnrolKey, saved, unanswered State) State {
	s := State{
		Format: stateFormat, PrivateKey: unanswered.PrivateKey, PresharedKey: unanswered.PresharedKey,
		Preferred: cmp.Or(saved.Preferred, unanswered.Preferred), Enrolment: enrolment{Key: enrolKey, Machine: o.Machine},
	}
	s.Enrolment.Used = saved.used()
	before := unanswered.Enrolment
	if !before.exists() || before.Key.Cluster != enrolKey.Cluster || before.Machine.differs(o.Machine) || s.PrivateKey == saved.PrivateKey {
		_, _ = rand.Read(s.PrivateKey[:]) // never fails
		_, _ = rand.Read(s.PresharedKey[:])
	}
	return s
}
