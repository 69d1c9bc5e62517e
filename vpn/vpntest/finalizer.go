package vpntest

import (
	"reflect"
	"runtime"

	"golang.zx2c4.com/wireguard/device"
)

// KeepFinalizersOut removes the finalizers of a wireguard-go peer's two queues. These finalizers drain the queues'
// channels. They would run outside the device's synctest bubble, where the runtime forbids using those channels.
// Removing them is harmless, because the queues hold only garbage by the time they would run.
func KeepFinalizersOut(p *device.Peer) {
	queues := reflect.ValueOf(p).Elem().FieldByName("queue")
	for _, name := range []string{"inbound", "outbound"} {
		q := queues.FieldByName(name)
		runtime.SetFinalizer(reflect.NewAt(q.Type().Elem(), q.UnsafePointer()).Interface(), nil)
	}
}
