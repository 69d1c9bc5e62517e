package host

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	sysctlDir      = "/proc/sys/net/"
	ipv4Forwarding = "ipv4/conf/all/forwarding"
	ipv6Forwarding = "ipv6/conf/all/forwarding"
	srcValidMark   = "ipv4/conf/all/src_valid_mark"
)

// sysctls are kernel settings by their path below sysctlDir.
type sysctls map[string]string

// sysctlKey splits "ipv4/conf/eth0/forwarding".
func sysctlKey(key string) (family, link, name string) {
	parts := strings.Split(key, "/")
	if len(parts) != 4 || parts[1] != "conf" || filepath.Clean(key) != key {
		return "", "", ""
	}
	return parts[0], parts[2], parts[3]
}

// planSysctls returns the settings that the tunnel needs, given the host's own values.
//
// IPv4 forwarding depends on the incoming interface, so it is enabled only for the tunnel and the branch's links. IPv6 has one
// global setting, which overwrites each interface's setting and makes the kernel ignore router advertisements unless accept_ra
// is 2.
func planSysctls(own sysctls, tunnel string, branch []branchLink) sysctls {
	want := sysctls{}
	switchOn := func(key string) {
		if own[key] == "0" {
			want[key] = "1"
		}
	}
	for _, b := range branch {
		if b.network.Addr().Is6() {
			switchOn(ipv6Forwarding)
		} else {
			switchOn("ipv4/conf/" + b.link + "/forwarding")
			switchOn("ipv4/conf/" + tunnel + "/forwarding")
		}
	}
	if strictReversePath(own) {
		switchOn(srcValidMark) // the filter must see the mark of replies to the tunnel's sockets
	}
	for key, value := range own {
		family, link, name := sysctlKey(key)
		switch {
		case family != "ipv6" || want[ipv6Forwarding] == "" || link == "all" || value != "1":
		case name == "accept_ra" && link != "default" && own["ipv6/conf/"+link+"/forwarding"] == "0":
			want[key] = "2"
		case name == "forwarding" || name == "force_forwarding":
			want[key] = value // unchanged, but must be saved for restoring
		}
	}
	return want
}

// strictReversePath reports whether any interface uses strict reverse path filtering (RFC 3704, section 2.2).
func strictReversePath(values sysctls) bool {
	for key, value := range values {
		if _, _, name := sysctlKey(key); name == "rp_filter" && value == "1" {
			return values["ipv4/conf/all/rp_filter"] != "2"
		}
	}
	return false
}

// ownSysctls returns the values that the host would have without the client. saved has the values before its changes.
func ownSysctls(current, saved sysctls) sysctls {
	own := maps.Clone(current)
	for key := range current {
		family, _, name := sysctlKey(key)
		old, changed := saved[key]
		switch {
		case family == "ipv4" && name == "forwarding" && current[ipv4Forwarding] == "1":
			// Somebody else has made the host a router, perhaps after the client's change.
		case changed:
			own[key] = old
		case family == "ipv6" && name == "forwarding" && saved[ipv6Forwarding] != "":
			own[key] = saved[ipv6Forwarding]
		}
	}
	return own
}

// readSysctls reads the settings that planSysctls looks at. Interfaces may vanish meanwhile.
func readSysctls() sysctls {
	all := sysctls{}
	for family, names := range map[string][]string{
		"ipv4": {"forwarding", "rp_filter", "src_valid_mark"},
		"ipv6": {"forwarding", "force_forwarding", "accept_ra"},
	} {
		links, _ := os.ReadDir(sysctlDir + family + "/conf") // the kernel may lack IPv6
		for _, link := range links {
			for _, name := range names {
				key := family + "/conf/" + link.Name() + "/" + name
				if value, err := readSysctl(key); err == nil {
					all[key] = value
				}
			}
		}
	}
	return all
}

func readSysctl(key string) (string, error) {
	b, err := os.ReadFile(sysctlDir + key)
	return strings.TrimSpace(string(b)), err
}

// writeSysctls writes the values that differ, skipping interfaces that no longer exist. It enables IPv6 forwarding last, after
// accept_ra protects the default routes, and disables it first, because that overwrites other settings.
func writeSysctls(values sysctls) error {
	keys := slices.Sorted(maps.Keys(values))
	if i := slices.Index(keys, ipv6Forwarding); i >= 0 {
		keys = slices.Delete(keys, i, i+1)
		if values[ipv6Forwarding] == "0" {
			keys = slices.Insert(keys, 0, ipv6Forwarding)
		} else {
			keys = append(keys, ipv6Forwarding)
		}
	}
	var errs []error
	for _, key := range keys {
		value, err := readSysctl(key)
		if err == nil && value != values[key] {
			err = os.WriteFile(sysctlDir+key, []byte(values[key]), 0o600)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, fmt.Errorf("change a kernel setting: %w", err))
		}
	}
	return errors.Join(errs...)
}
