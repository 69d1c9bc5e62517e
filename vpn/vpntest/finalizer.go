package vpntest

import (
	"reflect"
	"runtime"

	"golang.zx2c4.com/wireguard/device"
)

// KeepFinalizersOut removes the finalizers of a peer's two queues. They run outside the bubble in which the device was
// made, and would drain its channels, which the runtime forbids. Only garbage stays in the queues.
func KeepFinalizersOut(p *device.Peer) {
	queues := reflect.ValueOf(p).Elem().FieldByName("queue")
	for _, name := range []string{"inbound", "outbound"} {
		q := queues.FieldByName(name)
		runtime.SetFinalizer(reflect.NewAt(q.Type().Elem(), q.UnsafePointer()).Interface(), nil)
	}
}
