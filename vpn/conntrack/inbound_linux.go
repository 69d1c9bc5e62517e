package conntrack

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// Track makes the host forward flows that have begun at another host, in both directions and without translating them.
// The flows must be valid. Track replaces an entry that translates the device's packets of such a flow.
//
// Track stops at the first error. It adds no entry to a table that is three quarters full, and then returns an error
// that wraps ErrFull.
func (Table) Track(flows []Inbound) error {
	c, err := dial(0)
	if err != nil {
		return err
	}
	defer c.Close()
	limit := cmp.Or(readSetting("nf_conntrack_max", 0), math.MaxInt32) // 0: unlimited
	if readSetting("nf_conntrack_count", 0)+len(flows) > limit/4*3 {
		return fmt.Errorf("track a connection: %w", ErrFull)
	}
	for _, f := range flows {
		if err := c.track(f); err != nil {
			return fmt.Errorf("track a connection: %w", err)
		}
	}
	return nil
}

// track implements Track for one flow.
func (c conn) track(f Inbound) error {
	original := tuple{f.Protocol, f.Remote, f.Device}
	reply := tuple{f.Protocol, f.Device, f.Remote}
	had, err := c.get(reply) // the kernel finds an entry by either tuple
	switch {
	case errors.Is(err, unix.ENOENT):
	case err != nil:
		return err
	case had.original == reply && had.reply != original: // the device's packet came first
		if err := errors.Join(c.delete(ctaTupleOrig, reply), c.delete(ctaTupleOrig, original)); err != nil {
			return err
		}
	case f.Protocol == TCP:
		return c.writeInbound(0, had.original, func(e *encoder) { encodeLiberal(e, tcpEstablished, 0) })
	default:
		return nil
	}
	// The first packet gives the entry the host's usual lifetime. A packet may also have created the entry meanwhile.
	return ignoreExisting(c.writeInbound(netlink.Create|netlink.Excl, original, func(e *encoder) {
		encodeTuple(e, ctaTupleReply, reply)
		e.Uint32(ctaTimeout, uint32(CopyLifetime/time.Second))
		e.Uint32(ctaStatus, statusConfirmed|statusSeenReply|statusAssured)
		if f.Protocol == TCP {
			encodeLiberal(e, tcpEstablished, 0)
		}
	}))
}

func (c conn) writeInbound(flags netlink.HeaderFlags, t tuple, more func(*encoder)) error {
	_, err := c.request(netlink.Header{Type: msgNew, Flags: netlink.Acknowledge | flags}, ctaTupleOrig, t, more)
	return err
}
