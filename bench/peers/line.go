package main

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"sort"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

// line describes the path between client and gateway. Both directions are alike.
type line struct {
	mbits  float64 // the rate in Mb/s, behind a queue of one round trip; 0: unlimited
	millis float64 // the round trip
	loss   float64 // percent of the packets
	late   float64 // percent of the packets, which later packets overtake
}

const (
	lateBy  = 3 * time.Millisecond
	lineTUN = "line0"
)

func parseLine(text string) (n line, err error) {
	if _, err := fmt.Sscanf(text+"\n", "%g,%g,%g,%g\n", &n.mbits, &n.millis, &n.loss, &n.late); err != nil ||
		!(min(n.mbits, n.loss, n.late) >= 0 && n.millis > 0 && max(n.loss, n.late) < 100) {
		return n, errors.New("not Mb/s, round trip in ms, % lost and % late, such as 20,30,0.5,0")
	}
	return n, nil
}

func (n line) String() string {
	s := fmt.Sprintf("%g ms", n.millis)
	if n.mbits > 0 {
		s = fmt.Sprintf("%g Mb/s %s", n.mbits, s)
	}
	if n.loss > 0 {
		s += fmt.Sprintf(" %g %% lost", n.loss)
	}
	if n.late > 0 {
		s += fmt.Sprintf(" %g %% late", n.late)
	}
	return s
}

// direction is one direction of a line.
type direction struct {
	line
	random *rand.Rand
	free   time.Time // when the packets in the queue will have been sent
}

// arrival returns when a packet of that size, which is sent now, reaches the other end. ok is false if the packet is
// lost.
func (d *direction) arrival(now time.Time, size int) (at time.Time, ok bool) {
	roundTrip, wait := time.Duration(d.millis*float64(time.Millisecond)), max(d.free.Sub(now), 0)
	if wait > roundTrip || 100*d.random.Float64() < d.loss {
		return at, false
	}
	d.free = now.Add(wait)
	if d.mbits > 0 {
		d.free = d.free.Add(time.Duration(float64(8*size) / d.mbits * float64(time.Microsecond)))
	}
	at = d.free.Add(roundTrip / 2)
	if 100*d.random.Float64() < d.late {
		at = at.Add(lateBy)
	}
	return at, true
}

// carry passes packets from one TUN interface to another, until the first is closed.
func (d *direction) carry(from, to *os.File) error {
	type packet struct {
		data []byte
		at   time.Time
	}
	var underway []packet // sorted by arrival
	for buf := make([]byte, vnetHeader+1<<16); ; {
		for ; len(underway) > 0 && !underway[0].at.After(time.Now()); underway = underway[1:] {
			_, _ = to.Write(underway[0].data) // a failure is a loss
		}
		var next time.Time
		if len(underway) > 0 {
			next = underway[0].at
		}
		_ = from.SetReadDeadline(next) // Read reports a closed file
		n, err := from.Read(buf)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			continue
		case errors.Is(err, os.ErrClosed):
			return nil
		case err != nil:
			return fmt.Errorf("line: %w", err)
		}
		if at, ok := d.arrival(time.Now(), n-vnetHeader); ok {
			i := sort.Search(len(underway), func(i int) bool { return underway[i].at.After(at) })
			underway = slices.Insert(underway, i, packet{bytes.Clone(buf[:n]), at})
		}
	}
}

// startLine routes the traffic between client and gateway through this process, which plays the line, until stop is
// called. That needs no netem in the kernel. TCP connections on the line use CUBIC, the default of most systems.
func (l *lab) startLine(n line) (stop func() error, err error) {
	var ends []*os.File
	var group errgroup.Group
	stop = func() error {
		for _, end := range ends {
			end.Close()
		}
		return group.Wait()
	}
	gateway := outerOf(0).Addr().String()
	for _, e := range []struct{ ns, own, other string }{
		{clientNS, clientOuter, gateway},
		{gatewayNS, gateway, clientOuter},
	} {
		end, err := inNamespace(e.ns, func() (*os.File, error) { return openTUN(n == line{millis: n.millis}) })
		if err == nil {
			ends = append(ends, end)
			err = l.ip("-n "+e.ns+" addr add "+e.own+"/32 dev "+lineTUN,
				"-n "+e.ns+" link set "+lineTUN+" txqueuelen 4096 up",
				"-n "+e.ns+" route add "+e.other+" dev "+lineTUN+" congctl cubic")
		}
		if err != nil {
			return nil, errors.Join(fmt.Errorf("start the line: %w", err), stop())
		}
	}
	for i := range ends {
		d := direction{line: n, random: rand.New(rand.NewPCG(rand.Uint64(), 0))}
		group.Go(func() error { return d.carry(ends[i], ends[1-i]) })
	}
	return stop, nil
}

const vnetHeader = 10 // size of struct virtio_net_hdr, which precedes each packet

// openTUN creates one end of a line. If merged is set, merged packets stay merged, so that a fast line takes little of
// the machine.
func openTUN(merged bool) (*os.File, error) {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	request, _ := unix.NewIfreq(lineTUN) // the name is short enough
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	if err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err == nil && merged {
		err = unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, unix.TUN_F_CSUM|unix.TUN_F_TSO4|unix.TUN_F_USO4|unix.TUN_F_USO6)
	}
	if err != nil {
		return nil, errors.Join(err, unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), lineTUN), nil
}

// inNamespace calls open in a network namespace. The sockets and interfaces that open creates stay there.
func inNamespace[T any](name string, open func() (T, error)) (opened T, err error) {
	ns, err := os.Open("/run/netns/" + name)
	if err != nil {
		return opened, err
	}
	defer ns.Close()
	var thread errgroup.Group
	thread.Go(func() (err error) {
		runtime.LockOSThread() // the thread ends with the goroutine
		if err = unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err == nil {
			opened, err = open()
		}
		return err
	})
	err = thread.Wait()
	return opened, err
}
