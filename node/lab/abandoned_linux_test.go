//go:build lab

package lab_test

import (
	"fmt"
	"net"
	"slices"
	"testing"
	"time"
)

// Commands wait in the backlog of a frozen gateway until their callers give up and rename the devices elsewhere. When
// the gateway thaws, it carries out none of them, but still that of a caller who has waited.
func TestLabAbandonedCommands(t *testing.T) {
	patient(t)
	lab := newLab(t)
	gws := threeGateways(t, lab)
	frozen, other := gws[0], gws[1]
	const devices = 20
	for i := range devices + 1 {
		frozen.AddDevice(fmt.Sprint("d", i))
	}
	lab.Eventually(30*time.Second, "the devices are known", func() bool { return len(other.Devices()) == devices+1 })
	send := func(method, path, body string) net.Conn { // without a deadline, as curl
		c, err := net.Dial("unix", frozen.Socket())
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(c, "%s /v1/%s HTTP/1.1\r\nHost: gatemesh\r\nContent-Length: %d\r\n\r\n%s", method, path, len(body), body)
		return c
	}

	frozen.Freeze()
	lab.Eventually(30*time.Second, "the frozen gateway counts as down", func() bool { return other.Status().Gateways == 2 })
	want := []string{"waited"}
	for i := range devices {
		name := fmt.Sprint("d", i)
		send([]string{"PATCH", "DELETE"}[i%2], "devices/"+name, `{"name":"stale-`+name+`"}`).Close()
		other.CLI("device", "rename", name, "new-"+name)
		want = append(want, "new-"+name)
	}
	send("POST", "drain", "{}").Close()
	// This caller waits.
	defer send("PATCH", fmt.Sprint("devices/d", devices), `{"name":"waited"}`).Close()
	frozen.Resume()

	lab.Eventually(30*time.Second, "both have the same devices", func() bool {
		return slices.Contains(names(other), "waited") && slices.Equal(names(other), names(frozen))
	})
	got := names(other)
	if lost := slices.DeleteFunc(want, func(n string) bool { return slices.Contains(got, n) }); len(lost) > 0 {
		t.Errorf("%d of %d acknowledged changes were undone: %v", len(lost), devices, got)
	}
	var status struct{ State string }
	frozen.JSON(&status, "status")
	if status.State != "active" {
		t.Errorf("after an abandoned drain the gateway is %s, want active", status.State)
	}
}
