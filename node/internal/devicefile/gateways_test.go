package devicefile

import (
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
	for _, c := range []struct {
		gateways string
		file     model.DeviceFile
		want     string // sorted
	}{
		{"a", fileAtA, ""},
		{"a", virtual, ""},
		{"a b", fileAtA, "ab"},
		{"a b", virtual, "ab"},
		{"a b", model.DeviceFile{NoBackups: true}, ""},
		{"a b-keyless", fileAtA, ""},
		{"a b-dead", fileAtA, "ab"},
		{"a b-dead c d", fileAtA, "acd"},
		{"a-standby b-standby c d", fileAtA, "acd"},
		{"a b=a:1 c=a:1", fileAtA, ""},
		{"a b-dead c=b:1", fileAtA, "ac"},
		{"a b c=127.0.0.1:1 d= e=0.0.0.0:1 f=f:0 g=[fe80::1%eth0]:1 h=[h]:1", fileAtA, "ab"},
		{"a b c=c\nPostUp=reboot#:1", fileAtA, "ab"},
		{"a b c=[2001:db8::1]:1", fileAtA, "abc"},
		{"a b c=[2001:db8::1]:1", model.DeviceFile{IPv4Only: true}, "ab"},
		{"a b=192.0.2.2:1 c=[2001:db8::1]:1", fileAtA, "ab"},
		{"a b c=[2001:db8::1]:1", virtual, "ab"},
		{"a b=192.0.2.2:1 c=[2001:db8::1]:1", model.DeviceFile{Endpoint: "[2001:db8::100]:1"}, "ac"},
	} {
		for device := range byte(20) {
			var got []byte
			for _, b := range gatewaysOf(c.gateways).Backups(model.Key{device}, c.file) {
				got = append(got, b.Node[0])
			}
			if slices.Sort(got); string(got) != c.want {
				t.Fatalf("%q, endpoint %q: backups %q, want %q", c.gateways, c.file.Endpoint, got, c.want)
			}
		}
	}
}

func TestBackupsByCapacity(t *testing.T) {
	all, first := gatewaysOf("a b c d e-triple"), map[byte]int{}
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
		{"a", "a", "", "a:1"},
		{"a", "a b-keyless", "", "a:1"},
		{"a", "a b", api.FileLacksBackups, "a:1"},
		{"a", "b", api.FileNamesFormer, "b:1"},
		{"a", "b=a:1", "", "a:1"},
		{"a", "a=x:1", api.FileOldEndpoint, "x:1"},
		{"a b", "a b c", "", "a:1"},
		{"a b", "a-dead b", "", "b:1"},
		{"a b", "a-dead b c", api.FileLacksBackups, "b:1"},
		{"a b c", "a b c-dead d", "", "a:1"},
		{"a b c", "a b c=x:1", api.FileOldEndpoint, "a:1"},
		{"a b c", "a=x:1 b", api.FileNamesFormer, "x:1"},
	} {
		f, now := fileAtA, gatewaysOf(c.now)
		f.Backups = gatewaysOf(c.then).Backups(model.Key{}, f)
		if got := now.Problem(f); got != c.problem {
			t.Errorf("%q, then %q: problem %q, want %q", c.then, c.now, got, c.problem)
		}
		if f.Endpoint, f.Gateway = now.Endpoint(f); f.Endpoint == "" {
			b := now.ByNode(gateway.ID{'b'})
			f.Endpoint, f.Gateway = b.Public, b.Node
		}
		f.Backups = now.Backups(model.Key{}, f)
		if got := now.Problem(f); got != "" || f.Endpoint != c.endpoint {
			t.Errorf("%q, then %q: the next file has endpoint %s and problem %q", c.then, c.now, f.Endpoint, got)
		}
	}
	if got := gatewaysOf("a b").Problem(model.DeviceFile{}); got != api.FileLacksBackups {
		t.Errorf("no recorded file: problem %q", got)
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
		if b := f.Backups; len(b) != 3 || b[0].Node[0] != 'a' || b[1].Node[0] > 'd' || b[2].Node[0] < 'e' || all.Problem(f) != "" {
			t.Fatalf("backups %v, problem %q", b, all.Problem(f))
		}
		if f.Backups = f.Backups[:2]; all.Problem(f) != api.FileLacksBackups {
			t.Fatalf("a file that names one site has the problem %q", all.Problem(f))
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

func namesOf(backups []model.BackupGateway) string {
	var names []byte
	for _, b := range backups {
		names = append(names, b.Node[0])
	}
	slices.Sort(names)
	return string(names)
}

func TestPrivateBackups(t *testing.T) {
	for _, tt := range []struct {
		gateways, endpoint, kind string
		want                     string // a pattern for the sorted names
	}{
		{"a b x y z", "a:1", "", "ab[xyz]"},
		{"a b-dead x y z", "a:1", "", "ab[xyz]"},
		{"a b c x y z", "a:1", "", "abc"},
		{"a b x y z", "a:1", "android", "ab"},
		{"a x", "a:1", "ios", ""},
		{"a x", "x:1", "ios", "ax"},
		{"x y z", "x:1", "android", "xyz"},
		{"x y z", "cluster:1", "android", "xyz"},
	} {
		all := withOffices(tt.gateways)
		f := model.DeviceFile{Endpoint: tt.endpoint, Gateway: all.ByEndpoint(tt.endpoint).Node, Kind: tt.kind}
		f.AtPublicName = f.Gateway.IsZero()
		for device := range byte(20) {
			f.Backups = all.Backups(model.Key{device}, f)
			if ok, _ := path.Match(tt.want, namesOf(f.Backups)); !ok {
				t.Fatalf("%+v: backups %q", tt, namesOf(f.Backups))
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
