package cluster

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"gatemesh/cluster/model"
)

func setDetail(t *testing.T, s *Store, name, text string) error {
	return s.ChangeDevices(t.Context(), []model.Key{testKey(0)}, DeviceChange{Details: map[string]string{name: text}})
}

// An expiry does not disable a device, and DevicesWhere finds the devices that have one.
func TestExpiryInTheStore(t *testing.T) {
	s, key := withPool(t, openReplica(t, 0), "10.0.0.0/24"), testKey(0)
	add(t, s, "guest", key)
	for _, expires := range []string{"2001-01-01T00:00:00Z", "2999-01-01T00:00:00Z", ""} {
		check(t, setDetail(t, s, model.DetailExpires, expires))
		if d := must(s.Device(key)); !d.Enabled || d.ExpiredAt(time.Now()) != strings.HasPrefix(expires, "200") {
			t.Errorf("expiry %q: device %+v", expires, d)
		}
		if found := s.DevicesWhere(func(d *model.DeviceRecord) bool { return !d.Expires.IsZero() }); slices.Contains(found, key) != (expires != "") {
			t.Errorf("expiry %q: found %v", expires, found)
		}
	}
	sound(t, s)
}

// A script may renew an expiry for ever, even while a member is away and nothing is purged.
func TestExpiriesAreBounded(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.0.0.0/24")
	add(t, s, "phone", testKey(0))
	before := len(must(readEntityOf(s, deviceRef(testKey(0)))).Cells)
	for year := 2030; year < 2040; year++ {
		changing(DeviceChange{Details: map[string]string{model.DetailExpires: fmt.Sprint(year, "-01-01T00:00:00Z")}})(t, s)
	}
	if n := len(must(readEntityOf(s, deviceRef(testKey(0)))).Cells); n != before+1 || must(s.Device(testKey(0))).Expires.Year() != 2039 {
		t.Errorf("%d cells, %d before: %s", n, before, mergedState(t, s))
	}
}

// Removed elements stay until all members have acknowledged them. However many there are, access can be taken away.
func TestFullEntityCanBeRestricted(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.0.0.0/24")
	add(t, s, "phone", testKey(0))
	check(t, s.AddUser(t.Context(), "anna", model.RoleAdmin, "hash"))
	for r, set := range map[ref]string{deviceRef(testKey(0)): model.DetailTags, userRef("anna"): fieldUsedTOTP} {
		for i, size := 0, 32<<10; size > 0; i++ {
			err := s.update(t.Context(), func(t *tx) error { return t.PutElements(r, set, fmt.Sprintf("%*d", size, i)) })
			if errors.Is(err, ErrTooLarge) {
				size /= 2
			} else {
				check(t, err)
			}
		}
	}
	changing(DeviceChange{Enabled: new(false), Details: map[string]string{model.DetailExpires: "2030-01-01T00:00:00Z"}})(t, s)
	check(t, s.ChangeUser(t.Context(), "anna", UserChange{Role: new("viewer"), Disabled: new(true)}))
}

// Another gateway can write anything.
func TestInvalidDetailsInConflict(t *testing.T) {
	a, b := withPool(t, openReplica(t, 0), "10.0.0.0/24"), openReplica(t, 1)
	add(t, a, "guest", testKey(0))
	converge(t, a, b)
	check(t, setDetail(t, a, model.DetailNote, "Büro Süd"))
	check(t, b.update(t.Context(), func(t *tx) error {
		return errors.Join(t.Put(deviceRef(testKey(0)), model.DetailNote, []byte("\x1b[2J")), t.Add(deviceRef(testKey(0)), model.DetailExpires, "soon"))
	}))
	if d := must(b.Device(testKey(0))); d.Note != "" || !d.ExpiredAt(time.Now()) {
		t.Errorf("read as %+v", d.Details)
	}
	converge(t, a, b)
	all := must(a.Conflicts())
	if len(all) != 1 || all[0].Field != "note" || min(all[0].Stands.Text, all[0].Other.Text) != "Büro Süd" ||
		max(all[0].Stands.Text, all[0].Other.Text) != "invalid" {
		t.Errorf("conflicts: %+v", all)
	}
}

func TestAddDevicesAddsTheRest(t *testing.T) {
	s := withPool(t, openReplica(t, 0), "10.0.0.0/29")
	want := []DesiredDevice{{Name: "a", Key: testKey(0)}, {Name: "b", Key: testKey(1)}}
	check(t, s.ChooseAddresses(want))
	check(t, s.AddDevices(t.Context(), want[:1]))
	check(t, s.AddDevices(t.Context(), want))
	if d := must(s.FindDevice("b")); !slices.Equal(d.Addresses, want[1].Addresses) {
		t.Errorf("b has %v, its file %v", d.Addresses, want[1].Addresses)
	}
}
