package tun

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"

	"github.com/vishvananda/netlink"
	"golang.org/x/sync/errgroup"
	wgtun "golang.zx2c4.com/wireguard/tun"

	"gatemesh/internal/netmon"
)

// Device is a TUN interface with several queues. Its Write needs an offset of at least 10 bytes.
type Device struct {
	wgtun.Device
	queues *queueSet
	index  int

	events chan wgtun.Event
	links  *netmon.Monitor
	g      errgroup.Group // runs forwardEvents and the monitor
}

// Create creates an interface in the calling thread's network namespace. The interface is down. A %d in the name is
// replaced by the first free number. mtu is in bytes.
func Create(name string, mtu int, log *slog.Logger) (*Device, error) {
	first, queues, err := create(name, mtu)
	if err != nil {
		return nil, fmt.Errorf("create interface %s: %w", name, err)
	}
	t := &Device{Device: first, queues: queues, events: make(chan wgtun.Event, 8)}
	t.g.Go(t.forwardEvents)
	if err := t.prepare(mtu, log); err != nil {
		return nil, errors.Join(err, t.Close())
	}
	return t, nil
}

func (t *Device) prepare(mtu int, log *slog.Logger) error {
	name, err := t.Name()
	if err != nil {
		return err
	}
	link, err := netlink.LinkByName(name)
	if err != nil {
		return fmt.Errorf("find interface %s: %w", name, err)
	}
	t.index = link.Attrs().Index
	if err := netlink.LinkSetMTU(link, mtu); err != nil {
		return fmt.Errorf("set MTU of %s: %w", name, err)
	}
	if err := netlink.LinkSetTxQLen(link, queueLength); err != nil {
		log.Warn("the queue of the interface stays short: a flood towards one device may cost others packets",
			"interface", name, "error", err)
	}
	if t.links, err = netmon.Subscribe(netmon.Links); err != nil {
		return err
	}
	t.g.Go(func() error { t.links.Listen(t.onLink); return nil })
	return nil
}

// Close removes the interface. It must be called once.
func (t *Device) Close() error {
	err := errors.Join(t.queues.close(), closeTUN(t.Device))
	t.links.Close()
	_ = t.g.Wait() // the goroutines return no errors
	close(t.events)
	return err
}

// Events returns the interface's events. Events that are not read are dropped.
func (t *Device) Events() <-chan wgtun.Event { return t.events }

// forwardEvents drains the events of wireguard-go's device, whose listeners would otherwise block Close.
func (t *Device) forwardEvents() error {
	for e := range t.Device.Events() {
		if e&(wgtun.EventUp|wgtun.EventDown) == 0 { // up and down events come from onLink
			t.sendEvent(e)
		}
	}
	return nil
}

// closeTUN closes a device of wireguard-go. If a link changes at that moment, the device's netlink listener may exit
// before Close signals it. Close then reports the listener's closed pipe, although it has closed the device.
func closeTUN(device wgtun.Device) error {
	if err := device.Close(); !errors.Is(err, os.ErrClosed) {
		return err
	}
	return nil
}

// onLink sends an event when the interface goes up or down. It replaces wireguard-go's check, which tests the interface
// with an empty write. That check does not work with offloads, because the kernel then rejects the write before it
// looks at the interface state. If the state is unknown, onLink reports the interface as down, so that the caller
// reopens it.
func (t *Device) onLink(e netmon.Event) {
	if e.Lost {
		link, err := netlink.LinkByIndex(t.index)
		e.Link = t.index
		e.Up = err == nil && link.Attrs().Flags&net.FlagUp != 0
	}
	if e.Link == t.index && e.Up {
		t.sendEvent(wgtun.EventUp)
	} else if e.Link == t.index {
		t.sendEvent(wgtun.EventDown)
	}
}

// sendEvent queues an event without blocking. It drops the event if the queue is full.
func (t *Device) sendEvent(e wgtun.Event) {
	select {
	case t.events <- e:
	default:
	}
}

// Overruns returns the number of packets that the kernel has dropped because the gateway did not read the interface
// fast enough. It returns 0 if the counter cannot be read.
func (t *Device) Overruns() uint64 {
	link, err := netlink.LinkByIndex(t.index)
	if err != nil || link.Attrs().Statistics == nil {
		return 0
	}
	return link.Attrs().Statistics.TxDropped
}
