package traffic

import (
	"testing"
	"time"

	"gatemesh/node/api"
	"gatemesh/node/nodetest"
	"gatemesh/vpn/agent/control"
)

// enrolAs enrols a device that reports a host name, and returns the device.
func enrolAs(t *testing.T, g *nodetest.Gateway, key control.EnrolKey, host string) api.Device {
	r := nodetest.EnrolRequest(key)
	r.Enrol.Report.Hostname = host
	return nodetest.Must(g.ShowDevice(t.Context(), g.AnswerDevice(t.Context(), "", r).Name))
}

func confirmName(t *testing.T, g *nodetest.Gateway, name string) {
	nodetest.Must(g.SetDetails(t.Context(), api.DetailChange{Devices: []string{name}, Name: &name}))
}

func TestChosenNamesInDNS(t *testing.T) {
	t.Parallel()
	nodetest.WithFleet(t, "shared and own domain", 1, 1, func(f *nodetest.Fleet) {
		t, ctx, g := f.T, f.T.Context(), f.Last()
		want := func(name, want string) {
			t.Helper()
			time.Sleep(100 * time.Millisecond)
			if got := lookUpInside(f.Devices[0], name); got != want {
				t.Errorf("%s: %s, want %s", name, got, want)
			}
		}
		const company = "10.99.0.5" // the resolver answers with its own address
		nodetest.ChangeSettings(t, g, map[string]string{"dns": "on", "dns-domain": "corp.example", "dns-resolvers": "corp.example=" + company})
		key, operator := nodetest.NewEnrolKey(ctx, g, api.NewEnrolKey{Uses: 9}), api.WithCaller(ctx, api.Caller{Role: api.RoleOperator})
		intranet, early := enrolAs(t, g, key, "intranet"), enrolAs(t, g, key, "help-desk")
		enrolAs(t, g, key, "wpad")
		desk := nodetest.Must(g.AddDevice(operator, api.NewDevice{Name: "help.desk", PublicKey: nodetest.NewPublicKey()})).Device
		nodetest.Must(g.RekeyDevice(ctx, "wpad", api.NewKey{PublicKey: nodetest.NewPublicKey()})) // confirms no name
		nodetest.NoError(t, g.RemoveDevice(ctx, "intranet"))
		nodetest.Must(g.RestoreDevice(ctx, "intranet"))
		for _, name := range []string{"intranet", "wpad", "help-desk"} {
			want(name+".corp.example", company)
		}
		confirmName(t, g, "intranet")
		want("intranet.corp.example", intranet.Addresses[0])
		nodetest.Must(g.RekeyDevice(operator, "intranet", api.NewKey{PublicKey: nodetest.NewPublicKey()}))
		want("intranet.corp.example", company)

		nodetest.ChangeSettings(t, g, map[string]string{"dns-domain": "vpn.example"})
		want("wpad.vpn.example", "NXDOMAIN")
		want("help-desk.vpn.example", desk.Addresses[0])
		nodetest.NoError(t, g.RemoveDevice(ctx, desk.Name))
		want("help-desk.vpn.example", early.Addresses[0])
		pending := enrolAs(t, g, nodetest.NewEnrolKey(ctx, g, api.NewEnrolKey{Approve: true}), "pending")
		want("pending.vpn.example", "NXDOMAIN")
		nodetest.Must(g.SetDetails(ctx, api.DetailChange{Devices: []string{"pending"}, Approve: true}))
		want("pending.vpn.example", pending.Addresses[0])
	}, answersQueries)
}
