package cluster

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// Each address of a device is a field: fieldIPv4 and fieldIPv6 for the first of a family, "ip4/2" and so on for more. A missing
// cell has not been replicated yet; an empty cell means that the device has no such address.
const (
	fieldIPv4     = "ip4"      // 4 bytes
	fieldIPv6     = "ip6"      // 16 bytes
	fieldNetworks = "networks" // BranchNetworks, separated by spaces; see also sinceMark
)

// families are the fields of a device's first addresses.
var families = [...]string{fieldIPv4, fieldIPv6}

// MaxNetworks is the maximum number of networks behind one device.
const MaxNetworks = 1024

const maxAddresses = 16 // per device; also limits the gateways' own addresses

var tooManyAddresses = fmt.Sprintf("is beyond the %d that a device can have", maxAddresses)

// familyOf returns the field of the first address of a's family.
func familyOf(a netip.Addr) string {
	if a.Is4() {
		return fieldIPv4
	}
	return fieldIPv6
}

func isAddressField(field string) bool {
	family, _, _ := strings.Cut(field, "/")
	return family == fieldIPv4 || family == fieldIPv6
}

// addressFields returns the address fields for which a device has cells, IPv4 first. e may be nil.
func addressFields(e *entity) (fields []string) {
	if e == nil {
		return nil
	}
	for i := range e.Cells {
		if isAddressField(e.Cells[i].Field) {
			fields = append(fields, e.Cells[i].Field)
		}
	}
	return fields
}

// addressOf returns the address in a field of a device. It is invalid if the device is deleted or the field holds no address.
func addressOf(e *entity, field string) netip.Addr {
	a, ok := netip.AddrFromSlice(e.Value(field))
	if !ok || !e.Alive() || !strings.HasPrefix(field, familyOf(a)) {
		return netip.Addr{}
	}
	return a
}

// addressesOf returns all addresses that a device claims, IPv4 first.
func addressesOf(e *entity) (all []netip.Addr) {
	for i := range e.Cells {
		if field := e.Cells[i].Field; isAddressField(field) {
			if a := addressOf(e, field); a.IsValid() && !slices.Contains(all, a) {
				all = append(slices.Grow(all, max(1, len(families)-len(all))), a)
			}
		}
	}
	return all
}

// claimOf returns the cell by which a device claims an address, or nil.
func claimOf(e *entity, a netip.Addr) *cell {
	for _, field := range addressFields(e) {
		if addressOf(e, field) == a {
			return e.Get(field)
		}
	}
	return nil
}

// omitsAddress reports whether an address field is deliberately empty.
func omitsAddress(e *entity, field string) bool {
	c := e.Get(field)
	return c != nil && len(c.Value) == 0
}

// misses reports whether a device lacks an address that it should have.
func misses(e *entity, family string) bool {
	return !addressOf(e, family).IsValid() && !omitsAddress(e, family)
}

// isExact computes Device.Exact.
func isExact(e *entity) bool {
	return slices.ContainsFunc(families[:], func(f string) bool { return omitsAddress(e, f) || len(e.Value(f+"/2")) > 0 })
}

// addressCells returns the fields that give a device the desired addresses and networks. e is the device, or nil for a new one.
func (w *DesiredDevice) addressCells(e *entity) map[string][]byte {
	fields, count := map[string][]byte{}, map[string]int{}
	if w.Exact {
		for _, field := range append(addressFields(e), families[:]...) {
			fields[field] = []byte{}
		}
	}
	for _, a := range w.Addresses {
		field := familyOf(a)
		if count[field]++; count[field] > 1 {
			field += "/" + strconv.FormatInt(int64(count[field]), 36) // one digit, so that the fields sort
		}
		fields[field] = a.AsSlice()
	}
	for _, field := range addressFields(e) {
		if fields[field] == nil && count[field[:len(fieldIPv4)]] > 0 {
			fields[field] = []byte{} // the addresses of a family are replaced together
		}
	}
	var has []BranchNetwork
	if e != nil {
		has = splitNetworks(e.Value(fieldNetworks))
	}
	if w.Networks != nil && !slices.Equal(w.Networks, has) { // an unchanged claim keeps its age
		fields[fieldNetworks] = []byte(joinNetworks(w.Networks))
	}
	return fields
}

// ChangesAddresses reports whether d would gain or lose an address.
func (w *DesiredDevice) ChangesAddresses(d *Device) bool {
	return len(w.Addresses)+len(w.keeps(d)) != len(d.Addresses) ||
		slices.ContainsFunc(w.Addresses, func(a netip.Addr) bool { return !slices.Contains(d.Addresses, a) })
}

// ChangesNetworks reports whether applying w would change the networks of d.
func (w *DesiredDevice) ChangesNetworks(d *Device) bool {
	return w.Networks != nil && !slices.Equal(w.Networks, d.Networks)
}
