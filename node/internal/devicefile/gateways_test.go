package devicefile

import (
	"net/netip"
	"path"
	"slices"
	"strings"
	"testing"

	"gatemesh/cluster/model"
	"gatemesh/internal/gateway"
	"gatemesh/node/api"
)

// gatewaysOf makes gateways of words like "a" (at a:1), "b=HOST:PORT", "c-dead", "d-keyless", "e-standby" and "f-triple".
func gatewaysOf(words string) Gateways {
	var members []model.Gateway
	for w := range strings.SplitSeq(words, " ") {
		g := model.Gateway{Node: gateway.ID{w[0]}, Public: w[:1] + ":1", Capacity: 100, WireGuard: model.Key{w[0]}}
		if _, public, ok := strings.Cut(w, "="); ok {
			g.Public = public
		}
		switch w[1:] {
		case "-keyless":
			g.WireGuard = model.Key{}
		case "-standby":
			g.Standby = true
		case "-triple":
			g.Capacity *= 3
		}
		members = append(members, g)
	}
	return NewGateways(members, func(n gateway.ID) bool { return !strings.Contains(words, string(n[:1])+"-dead") })
}

var fileAtA = model.DeviceFile{Endpoint: "a:1", Gateway: gateway.ID{'a'}}

func TestBackupGateways(t *testing.T) {
	virtual := model.DeviceFile{Endpoint: "192.0.2.100:1"}
	const ipv6 = "c=[2001:db8::1]:1"
	for name, c := range map[string]struct {
		gateways string
		file     model.DeviceFile
		want     string // see namesOf
	}{
		"one gateway":                   {gateways: "a", file: fileAtA},
		"one gateway, virtual address":  {gateways: "a", file: virtual},
		"two gateways":                  {gateways: "a b", file: fileAtA, want: "ab"},
		"two gateways, virtual address": {gateways: "a b", file: virtual, want: "ab"},
		"switched off":                  {gateways: "a b", file: model.DeviceFile{NoBackups: true}},
		"no key":                        {gateways: "a b-keyless", file: fileAtA},
		"dead, without an alternative":  {gateways: "a b-dead", file: fileAtA, want: "ab"},
		"dead, with alternatives":       {gateways: "a b-dead c d", file: fileAtA, want: "acd"},
		"standby":                       {gateways: "a-standby b-standby c d", file: fileAtA, want: "acd"},
		"one endpoint for all":          {gateways: "a b=a:1 c=a:1", file: fileAtA},
		"endpoint of a dead gateway":    {gateways: "a b-dead c=b:1", file: fileAtA, want: "ac"},
		"unusable endpoints": {
			gateways: "a b c=127.0.0.1:1 d= e=0.0.0.0:1 f=f:0 g=[fe80::1%eth0]:1 h=[h]:1",
			file:     fileAtA,
			want:     "ab",
		},
		"endpoint with a line break": {gateways: "a b c=c\nPostUp=reboot#:1", file: fileAtA, want: "ab"},
		"IPv6 beside names":          {gateways: "a b " + ipv6, file: fileAtA, want: "abc"},
		"IPv6 for an IPv4-only file": {gateways: "a b " + ipv6, file: model.DeviceFile{IPv4Only: true}, want: "ab"},
		"IPv6 beside IPv4":           {gateways: "a b=192.0.2.2:1 " + ipv6, file: fileAtA, want: "ab"},
		"IPv6 for a file at IPv4":    {gateways: "a b " + ipv6, file: virtual, want: "ab"},
		"IPv4 for a file at IPv6":    {gateways: "a b=192.0.2.2:1 " + ipv6, file: model.DeviceFile{Endpoint: "[2001:db8::100]:1"}, want: "ac"},
	} {
		for device := range byte(20) { // the choice depends on the device's key
			if got := namesOf(gatewaysOf(c.gateways).Backups(model.Key{device}, c.file)); got != c.want {
				t.Fatalf("%s: Backups among %q = %q, want %q", name, c.gateways, got, c.want)
			}
		}
	}
}

func TestBackupsByCapacity(t *testing.T) {
	all := gatewaysOf("a b c d e-triple")
	first := map[byte]int{} // how often each gateway comes first after the file's own gateway
	for i := range 6000 {
		first[all.Backups(model.Key{byte(i), byte(i >> 8)}, fileAtA)[1].Node[0]]++
	}
	for g, want := range map[byte]int{'b': 1000, 'c': 1000, 'd': 1000, 'e': 3000} {
		if got := first[g]; got < want*9/10 || got > want*11/10 {
			t.Errorf("%c is the first choice for %d devices, want about %d", g, got, want)
		}
	}
}

// A file is written at gateway a, then the cluster changes. The next file, written at b, never has a problem.
func TestFileProblem(t *testing.T) {
	for _, c := range []struct{ then, now, problem, endpoint string }{
		{then: "a", now: "a", endpoint: "a:1"},
		{then: "a", now: "a b-keyless", endpoint: "a:1"},
		{then: "a", now: "a b", problem: api.FileLacksBackups, endpoint: "a:1"},
		{then: "a", now: "b", problem: api.FileNamesFormer, endpoint: "b:1"},
		{then: "a", now: "b=a:1", endpoint: "a:1"},
		{then: "a", now: "a=x:1", problem: api.FileOldEndpoint, endpoint: "x:1"},
		{then: "a b", now: "a b c", endpoint: "a:1"},
		{then: "a b", now: "a-dead b", endpoint: "b:1"},
		{then: "a b", now: "a-dead b c", problem: api.FileLacksBackups, endpoint: "b:1"},
		{then: "a b c", now: "a b c-dead d", endpoint: "a:1"},
		{then: "a b c", now: "a b c=x:1", problem: api.FileOldEndpoint, endpoint: "a:1"},
		{then: "a b c", now: "a=x:1 b", problem: api.FileNamesFormer, endpoint: "x:1"},
	} {
		f := fileAtA
		now := gatewaysOf(c.now)
		f.Backups = gatewaysOf(c.then).Backups(model.Key{}, f)
		if got := now.Problem(f); got != c.problem {
			t.Errorf("%q, then %q: problem %q, want %q", c.then, c.now, got, c.problem)
		}
		f.Endpoint, f.Gateway = now.Endpoint(f)
		if f.Endpoint == "" {
			b := now.ByNode(gateway.ID{'b'})
			f.Endpoint, f.Gateway = b.Public, b.Node
		}
		f.Backups = now.Backups(model.Key{}, f)
		if got := now.Problem(f); got != "" {
			t.Errorf("%q, then %q: the next file has the problem %q", c.then, c.now, got)
		}
		if f.Endpoint != c.endpoint {
			t.Errorf("%q, then %q: the next file has the endpoint %s, want %s", c.then, c.now, f.Endpoint, c.endpoint)
		}
	}
	if got := gatewaysOf("a b").Problem(model.DeviceFile{}); got != api.FileLacksBackups {
		t.Errorf("Problem without a recorded file = %q, want %q", got, api.FileLacksBackups)
	}
}

func TestBackupGatewaysOutliveASite(t *testing.T) {
	all := gatewaysOf("a b c d e f")
	for i, site := range []string{"berlin", "berlin", "berlin", "berlin", "munich", "paris"} {
		all[i].Site = site
	}
	for device := range byte(50) {
		f := fileAtA
		f.Backups = all.Backups(model.Key{device}, f)
		var order string
		for _, b := range f.Backups {
			order += string(b.Node[:1])
		}
		if ok, _ := path.Match("a[a-d][ef]", order); !ok {
			t.Fatalf("Backups = %q, want a, a gateway in berlin, and a gateway elsewhere", order)
		}
		if got := all.Problem(f); got != "" {
			t.Fatalf("the new file has the problem %q", got)
		}
		f.Backups = f.Backups[:2]
		if got := all.Problem(f); got != api.FileLacksBackups {
			t.Fatalf("a file that names one site has the problem %q, want %q", got, api.FileLacksBackups)
		}
	}
}

// withOffices is gatewaysOf, where x, y and z have private addresses. Each of them is at a site of its own.
func withOffices(words string) Gateways {
	all := gatewaysOf(words)
	for i, g := range all {
		all[i].Site = "cloud"
		if g.Node[0] >= 'x' {
			all[i].Private = true
			all[i].Site = g.Public
		}
	}
	return all
}

// namesOf returns the letters of the gateways in alphabetical order, such as "acd".
func namesOf(backups []model.BackupGateway) string {
	var names []byte
	for _, b := range backups {
		names = append(names, b.Node[0])
	}
	slices.Sort(names)
	return string(names)
}

// Gateways with private addresses only fill places that are left. A phone gets them only if its endpoint is private too.
func TestPrivateBackups(t *testing.T) {
	for _, tt := range []struct {
		gateways, endpoint, kind string
		want                     string // a pattern for the sorted names
	}{
		{gateways: "a b x y z", endpoint: "a:1", want: "ab[xyz]"},
		{gateways: "a b-dead x y z", endpoint: "a:1", want: "ab[xyz]"},
		{gateways: "a b c x y z", endpoint: "a:1", want: "abc"},
		{gateways: "a b x y z", endpoint: "a:1", kind: "android", want: "ab"},
		{gateways: "a x", endpoint: "a:1", kind: "ios", want: ""},
		{gateways: "a x", endpoint: "x:1", kind: "ios", want: "ax"},
		{gateways: "x y z", endpoint: "x:1", kind: "android", want: "xyz"},
		{gateways: "x y z", endpoint: "cluster:1", kind: "android", want: "xyz"},
	} {
		all := withOffices(tt.gateways)
		f := model.DeviceFile{Endpoint: tt.endpoint, Gateway: all.ByEndpoint(tt.endpoint).Node, Kind: tt.kind}
		f.AtPublicName = f.Gateway.IsZero()
		for device := range byte(20) {
			f.Backups = all.Backups(model.Key{device}, f)
			if ok, _ := path.Match(tt.want, namesOf(f.Backups)); !ok {
				t.Fatalf("%+v: Backups = %q, want %q", tt, namesOf(f.Backups), tt.want)
			}
			if problem := all.Problem(f); problem != "" {
				t.Fatalf("%+v: the new file has the problem %q", tt, problem)
			}
		}
	}
}

func TestPublicGatewayJoinsOffices(t *testing.T) {
	f := fileAtA
	f.Backups = withOffices("a x y").Backups(model.Key{1}, f)
	all := withOffices("a b x y")
	if got := all.Problem(f); got != api.FileLacksBackups {
		t.Errorf("the file has the problem %q, want %q", got, api.FileLacksBackups)
	}
	f.Client = &model.Client{Backups: f.Backups}
	if got := namesOf(all.ClientBackups(model.Key{1}, f)); !strings.HasPrefix(got, "ab") {
		t.Errorf("a client gets the backups %q, want a and b among them", got)
	}
}

// A file without backup gateways is marked only if the cluster has written it, and if its endpoint does not move.
func TestWhichFilesWithoutBackupsAreMarked(t *testing.T) {
	const virtual = "192.0.2.100"
	s := company{gateways: "a b"}.state()
	for i := range s.Gateways {
		s.Gateways[i].Virtual = []netip.Addr{netip.MustParseAddr(virtual)}
	}
	for name, tt := range map[string]struct {
		file            model.DeviceFile
		explains, marks bool
	}{
		"issued":                         {fileAtA, true, true},
		"issued, at a virtual address":   {model.DeviceFile{Endpoint: virtual + ":1"}, false, false},
		"imported":                       {model.DeviceFile{Imported: true, Endpoint: "a:1"}, true, false},
		"imported, at a virtual address": {model.DeviceFile{Imported: true, Endpoint: virtual + ":1"}, false, false},
		"from a configuration file":      {model.DeviceFile{}, true, false},
	} {
		f := find(s.judgeEntry(&tt.file), api.FileLacksBackups)
		if (f != nil) != tt.explains || (f != nil && f.NewFile) != tt.marks {
			t.Errorf("%s: the finding is %+v; want one: %v, and the mark: %v", name, f, tt.explains, tt.marks)
		}
	}
}
