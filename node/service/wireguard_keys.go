package service

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"gatemesh/cluster"
	"gatemesh/node/api"
)

const renewFilesHint = "renew the files with `gatemesh device file NAME --update FILE` and load them on the devices"

var errNoWireGuardKey = api.Errorf(api.Unavailable, "`gatemesh key rotate wireguard` makes one", "no WireGuard key is valid")

// currentKey returns the public key that new files get.
func (s *Service) currentKey() (cluster.Key, error) {
	keys, err := s.store.WireGuardKeys()
	if err != nil {
		return cluster.Key{}, err
	}
	if len(keys) == 0 {
		return cluster.Key{}, errNoWireGuardKey
	}
	return keys[0].Public, nil
}

// addKey marks a device that does not use the current key.
func addKey(d *api.Device, f *cluster.DeviceFile, keys cluster.WireGuardKeys) {
	switch i := keys.Index(f.KeyInUse); {
	case i < 0:
		d.Problems = append(d.Problems, api.FileRetiredKey)
	case i > 0:
		d.Problems = append(d.Problems, api.FileOldKey)
	}
}

// wireGuardKeys returns the valid keys, the current one first. It reads all devices if there are old keys.
func (s *Service) wireGuardKeys() ([]api.Key, error) {
	keys, err := s.store.WireGuardKeys()
	if err != nil {
		return nil, err
	}
	names, err := s.store.GatewayNames()
	if err != nil {
		return nil, err
	}
	out := make([]api.Key, len(keys))
	for i, k := range keys {
		out[i] = showKey(k.SharedKey, api.KeyOld, nil, nil, names)
		out[i].PublicKey, out[i].Exposed = cluster.KeyString(k.Public), !k.Safe
		out[0].State = api.KeyInUse
	}
	if len(keys) < 2 {
		return out, nil
	}
	devices := s.store.Devices()
	for _, d := range devices {
		for _, i := range oldKeysOf(*d.File, keys) {
			out[i].Devices = append(out[i].Devices, d.Name)
		}
	}
	return out, nil
}

// oldKeysOf returns the indexes of the old keys that a device needs: the key in use, and the key of a newer file that it may
// still load.
func oldKeysOf(f cluster.DeviceFile, keys cluster.WireGuardKeys) []int {
	inUse, written := keys.Index(f.KeyInUse), keys.Index(f.ClusterKey)
	needed := []int{inUse}
	if f.Endpoint != "" && (written < inUse || inUse < 0) {
		needed = append(needed, written)
	}
	return slices.DeleteFunc(needed, func(i int) bool { return i <= 0 })
}

func (s *Service) rotateWireGuardKey(ctx context.Context, q api.Rotation) (api.KeyRing, error) {
	if len(q.Skip) > 0 {
		return api.KeyRing{}, api.Errorf(api.Invalid, "leave --force out", "rotating the WireGuard key does not wait for gateways, so there are none to skip")
	}
	k, err := s.store.RotateKey(ctx, cluster.WireGuardKey, false)
	var limit *cluster.LimitError
	if errors.As(err, &limit) {
		hint := "retire one with `gatemesh key retire ID`; `gatemesh key list` shows which are unused"
		return api.KeyRing{}, api.Errorf(api.Unavailable, hint, "at most %d WireGuard keys may be valid", cluster.MaxKeys)
	}
	if err != nil {
		return api.KeyRing{}, err
	}
	s.log.Info("WireGuard key created", "key", k.ID)
	return s.KeyRing(ctx)
}

// RetireKey implements [api.RetireKey].
func (s *Service) RetireKey(ctx context.Context, ref string, q api.Retirement) ([]api.Key, error) {
	r := s.running.Load()
	keys, err := s.wireGuardKeys()
	if err != nil {
		return nil, err
	}
	if keys, err = keysToRetire(keys, ref); err != nil {
		return nil, err
	}
	offline, err := s.offlineMembers(r.Mesh.Members())
	if err != nil {
		return nil, err
	}
	enrolKeys, err := s.enrolKeysOf(keys)
	if err != nil {
		return nil, err
	}
	switch devices := api.DevicesOf(keys); {
	case q.Force:
	case len(devices) > 0:
		return nil, api.Errorf(api.Unavailable, renewFilesHint+"; --force locks them out until then",
			"devices that still need the old key (%d): %s", len(devices), nameFew(devices))
	case len(enrolKeys) > 0:
		return nil, api.Errorf(api.Unavailable, "create new enrol keys and revoke these with `gatemesh enrol-key revoke`; --force invalidates them",
			"enrol keys that still need the old key: %s", nameFew(enrolKeys))
	case len(offline) > 0:
		return nil, api.Errorf(api.Unavailable, "wait for them, or use --force",
			"gateways that are offline may have given out files with the old key: %s", nameFew(offline))
	}
	ids := make([]cluster.KeyID, len(keys))
	for i, k := range keys {
		hex.Decode(ids[i][:], []byte(k.ID))
	}
	if err := s.store.RetireWireGuardKeys(ctx, ids...); err != nil {
		return nil, err
	}
	s.log.Info("WireGuard keys retired", "keys", ids)
	return keys, nil
}

// minKeyID is the shortest ID prefix that identifies a key.
const minKeyID = 12

// keysToRetire returns the old keys that ref names, or an *api.Error if there is none.
func keysToRetire(keys []api.Key, ref string) ([]api.Key, error) {
	const rotate = "`gatemesh key rotate wireguard` makes a new one"
	i := slices.IndexFunc(keys, func(k api.Key) bool { return len(ref) >= minKeyID && strings.HasPrefix(k.ID, ref) })
	switch {
	case ref == api.KeyWireGuard && len(keys) < 2:
		return nil, api.Errorf(api.NotFound, rotate, "there is no old WireGuard key")
	case ref == api.KeyWireGuard:
		return keys[1:], nil
	case i < 0: // do not quote ref: it may be a secret
		return nil, api.Errorf(api.NotFound, "use wireguard or an ID from `gatemesh key list`; old keys of other kinds are retired automatically",
			"no WireGuard key has that ID")
	case i == 0:
		return nil, api.Errorf(api.Invalid, rotate, "%s is the current WireGuard key", ref)
	}
	return keys[i : i+1], nil
}

// checkWireGuardKeys reports an unfinished key rotation.
func (s *Service) checkWireGuardKeys() []api.Check {
	keys, err := s.wireGuardKeys()
	c := api.Check{Name: "keys", Result: api.Warn}
	switch {
	case err != nil:
		c.Result, c.Text = api.Fail, err.Error()
	case len(keys) == 0:
		c.Result, c.Text, c.Hint = api.Fail, errNoWireGuardKey.Message, errNoWireGuardKey.Hint
	case len(keys) > 1:
		c.Text, c.Hint = describeOldKeys(keys[1:])
	default:
		return nil
	}
	return []api.Check{c}
}

func describeOldKeys(old []api.Key) (text, hint string) {
	text = "an old WireGuard key is still valid"
	if slices.ContainsFunc(old, func(k api.Key) bool { return k.Exposed }) {
		text += ", and an evicted gateway knows it"
	}
	devices := api.DevicesOf(old)
	if len(devices) == 0 {
		return text + "; no device needs it", "retire it with `gatemesh key retire wireguard`"
	}
	return fmt.Sprintf("%s; devices that need it (%d): %s", text, len(devices), nameFew(devices)),
		renewFilesHint + ", then `gatemesh key retire wireguard`"
}

// wireGuardExposure returns the remaining action for WireGuard keys that evicted gateways know, and the devices whose files use
// such a key.
func (s *Service) wireGuardExposure() (x api.Exposure, files []string, err error) {
	keys, err := s.wireGuardKeys()
	exposed := slices.DeleteFunc(slices.Clone(keys), func(k api.Key) bool { return !k.Exposed })
	x.What = "WireGuard private key of the cluster"
	switch len(exposed) {
	case 0:
		x.Remedy, x.Done = "replaced and retired", true
	case len(keys):
		x.Remedy = "not replaced until all gateways are updated; make sure that the evicted gateway no longer has its address"
	default:
		x.Remedy = "replaced; the old one is valid until `gatemesh key retire wireguard`"
	}
	return x, api.DevicesOf(exposed), err
}
