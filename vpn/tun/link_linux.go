package tun

import (
	"fmt"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
	"golang.zx2c4.com/wireguard/tun"
)

// resubscribePause is the delay before subscribing to netlink link updates again.
const resubscribePause = 100 * time.Millisecond

// watchLink sends an event when the interface goes up or down. wireguard-go's own check does not work with offloads: the kernel
// rejects its empty write before checking the interface state.
func (t *Kernel) watchLink() error {
	updates := make(chan netlink.LinkUpdate, 16)
	unwatch := make(chan struct{})
	if err := netlink.LinkSubscribe(updates, unwatch); err != nil {
		return fmt.Errorf("watch interface: %w", err)
	}
	t.stopWatching = unwatch
	t.g.Go(func() error { return t.followLink(updates, unwatch) })
	return nil
}

// followLink handles link updates. After a netlink overflow it resubscribes and requests the current state. If that fails, it
// reports the interface as down, so that the caller reopens it.
func (t *Kernel) followLink(updates chan netlink.LinkUpdate, unwatch <-chan struct{}) error {
	for {
		for u := range updates {
			t.handleLinkUpdate(u)
		}
		select {
		case <-unwatch:
			return nil
		case <-time.After(resubscribePause):
		}
		updates = make(chan netlink.LinkUpdate, 16)
		asking := netlink.LinkSubscribeOptions{ListExisting: true}
		if err := netlink.LinkSubscribeWithOptions(updates, unwatch, asking); err != nil {
			t.sendEvent(tun.EventDown)
			return nil // reported as an event
		}
	}
}

func (t *Kernel) handleLinkUpdate(u netlink.LinkUpdate) {
	if int(u.Index) != t.link.Attrs().Index {
		return
	}
	e := tun.Event(tun.EventDown)
	if u.Flags&unix.IFF_UP != 0 {
		e = tun.EventUp
	}
	t.sendEvent(e)
}

// sendEvent never blocks. Events that are not read are dropped.
func (t *Kernel) sendEvent(e tun.Event) {
	select {
	case t.events <- e:
	default:
	}
}
