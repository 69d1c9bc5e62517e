package main

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime/debug"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"gatemesh/vpn/loadgen"
	"gatemesh/vpn/vpntest"
)

const (
	window       = 64               // concurrent handshakes: few enough that no gateway regards them as a flood
	retryAfter   = 5 * time.Second  // how long a stock client waits for a response
	giveUpAfter  = 8 * retryAfter   // after a power cut, a player retries for this long
	timestampGap = time.Millisecond // between two initiations of one device
	connectTime  = 2 * time.Second  // after a power cut, all devices start to connect within this time
	pingInterval = time.Second
)

// player simulates a device. It implements only what the measurements need.
type player struct {
	playedDevice
	conn *net.UDPConn
}

// preparedInitiation is a handshake initiation that was created beforehand.
type preparedInitiation struct {
	to         netip.AddrPort
	index      uint32
	initiation []byte
	handshake  *vpntest.Handshake
	initiator  *vpntest.Initiator // creates retries
	cookie     []byte             // for retries; nil: none
	connected  bool               // a backup peer has completed its handshake, and does not retry
}

// counts accumulates the responses and cookies for an outcome while a phase runs.
type counts struct{ responses, cookies atomic.Int64 }

// preparePhases opens the ports and makes all initiations.
func preparePhases(j job) (phases []func() (outcome, error), err error) {
	debug.SetGCPercent(400) // the player shares the machine with what it measures
	if j.Flood != nil {
		return floodPhases(j)
	}
	if j.Queries != nil {
		return append(phases, j.Queries.run), nil
	}
	players := make([]player, len(j.Devices))
	for i, d := range j.Devices {
		from := cmp.Or(d.From, netip.MustParseAddr(clientOuter))
		conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: from.AsSlice(), Port: clientPort + i})
		if err != nil {
			return nil, fmt.Errorf("open the port of device %d, one of `ulimit -n`: %w", i, err)
		}
		players[i] = player{d, conn}
	}
	if len(j.Fleet) > 0 {
		return fleetPhases(players, j)
	}
	now := time.Now()
	made := 0
	prepare := func(p player, server backup) preparedInitiation {
		k := preparedInitiation{to: server.To, index: uint32(made)}
		var failed error
		k.initiator, failed = vpntest.NewInitiator(p.Private, server.Public)
		if failed == nil {
			k.initiation, k.handshake, failed = k.initiator.Initiate(k.index,
				now.Add(time.Duration(made/len(players))*timestampGap))
		}
		made++
		err = errors.Join(err, failed)
		return k
	}
	for _, n := range j.Phases {
		prepared := make([]preparedInitiation, n)
		for i := range prepared {
			p := players[made%len(players)]
			prepared[i] = prepare(p, backup{j.Server, p.To})
		}
		phases = append(phases, func() (outcome, error) { return shake(players, prepared) })
	}
	if len(j.Phases) > 0 {
		return phases, err
	}
	prepared := make([][]preparedInitiation, len(players))
	for i, p := range players {
		for _, server := range append([]backup{{j.Server, p.To}}, p.Backups...) {
			prepared[i] = append(prepared[i], prepare(p, server))
		}
	}
	return append(phases, func() (outcome, error) { return bootAll(players, prepared, j.Inner) }), err
}

// shake performs all prepared handshakes. The constant window limits how many run concurrently.
func shake(players []player, prepared []preparedInitiation) (outcome, error) {
	var next atomic.Int64
	var count counts
	var group errgroup.Group
	begin := time.Now()
	for range window {
		group.Go(func() error {
			for i := next.Add(1) - 1; i < int64(len(prepared)); i = next.Add(1) - 1 {
				p := players[int(prepared[i].index)%len(players)]
				if _, err := p.connect(prepared[i:i+1], netip.Addr{}, time.Now(), &count); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := group.Wait()
	return outcome{
		Done:    int(count.responses.Load()),
		Cookies: int(count.cookies.Load()),
		Seconds: time.Since(begin).Seconds(),
	}, err
}

// bootTime returns when device i of n sends its first initiation, counted from the return of the power.
func bootTime(i, n int) time.Duration { return connectTime * time.Duration(i) / time.Duration(n) }

// bootAll starts the devices' handshakes at even intervals, without waiting for earlier handshakes to finish.
func bootAll(players []player, prepared [][]preparedInitiation, inner netip.Addr) (outcome, error) {
	var count counts
	var group errgroup.Group
	waits, begin := make([]float64, len(players)), time.Now()
	for i, p := range players {
		turn := begin.Add(bootTime(i, len(players)))
		time.Sleep(time.Until(turn))
		group.Go(func() error {
			took, err := p.boot(prepared[i], inner, turn, &count)
			waits[i] = took.Seconds()
			return err
		})
	}
	err := group.Wait()
	return outcome{Done: int(count.responses.Load()), Cookies: int(count.cookies.Load()), Waits: waits}, err
}

// boot calls connect, and retries with new initiations every retryAfter until the device is served. It returns the time
// from begin until a ping was answered, or giveUpAfter. The answers to retries are not counted.
func (p player) boot(
	prepared []preparedInitiation, inner netip.Addr, begin time.Time, count *counts,
) (time.Duration, error) {
	for try := begin; try.Sub(begin) < giveUpAfter; try, count = time.Now(), new(counts) {
		took, err := p.connect(prepared, inner, try, count)
		if err != nil || took < retryAfter {
			return min(try.Sub(begin)+took, giveUpAfter), err
		}
		for i := range prepared {
			k := &prepared[i]
			if k.connected {
				continue
			}
			k.index += 1 << 24 // so that a late response is ignored
			if k.initiation, k.handshake, err = k.initiator.Initiate(k.index, time.Now()); err != nil {
				return 0, err
			}
			if k.cookie != nil {
				loadgen.PutMAC2(k.initiation, k.cookie)
			}
		}
	}
	return giveUpAfter, nil
}

// connect sends the prepared initiations and confirms each response. The first initiation is for the cluster, and any
// others are for backup peers. connect returns the time from begin until a ping to the address inner was answered. If
// inner is the zero address, it returns the time until the cluster's response arrived instead. On failure it returns
// retryAfter.
func (p player) connect(
	prepared []preparedInitiation, inner netip.Addr, begin time.Time, count *counts,
) (time.Duration, error) {
	open := slices.DeleteFunc(slices.Clone(prepared), func(k preparedInitiation) bool { return k.connected })
	for _, k := range open {
		if _, err := p.conn.WriteToUDPAddrPort(k.initiation, k.to); err != nil {
			return 0, err
		}
	}
	var (
		took    = retryAfter
		main    = prepared[0].index
		session *vpntest.Session // with the cluster
		gateway netip.AddrPort   // that it was heard from
		ping    []byte           // nil: a keepalive
		buf     = make([]byte, 256)
	)
	if inner.IsValid() {
		ping = vpntest.EchoRequest(p.Address, inner, 1, 1, nil)
	}
	for (len(open) > 0 || took == retryAfter) && time.Since(begin) < retryAfter {
		err := p.conn.SetReadDeadline(time.Now().Add(min(pingInterval, retryAfter-time.Since(begin))))
		n, from, readErr := p.conn.ReadFromUDPAddrPort(buf)
		m := buf[:n]
		switch {
		case errors.Is(readErr, os.ErrDeadlineExceeded):
			if session != nil && took == retryAfter {
				_, err = p.conn.WriteToUDPAddrPort(session.Seal(nil, ping), gateway)
			}
		case readErr != nil:
			err = readErr
		// the router drops it
		case n < 12 || !slices.ContainsFunc(prepared, func(k preparedInitiation) bool { return k.to == from }):
		case m[0] == 2:
			index := binary.LittleEndian.Uint32(m[8:])
			i := slices.IndexFunc(open, func(k preparedInitiation) bool { return k.index == index })
			if i < 0 { // a repeated response
				continue
			}
			s := open[i].handshake.Finish(m)
			var content []byte
			open = slices.Delete(open, i, i+1)
			if s == nil {
				return 0, errors.New("a response does not authenticate")
			}
			count.responses.Add(1)
			if index == main {
				session, gateway = s, from
				content = ping
			} else {
				prepared[slices.IndexFunc(prepared, func(k preparedInitiation) bool {
					return k.index == index
				})].connected = true
			}
			_, err = p.conn.WriteToUDPAddrPort(s.Seal(nil, content), from)
			if index == main && ping == nil {
				took = time.Since(begin)
			}
		case m[0] == 3:
			index := binary.LittleEndian.Uint32(m[4:])
			open = slices.DeleteFunc(open, func(k preparedInitiation) bool { return k.index == index })
			if i := slices.IndexFunc(prepared, func(k preparedInitiation) bool { return k.index == index }); i >= 0 {
				prepared[i].cookie = prepared[i].initiator.OpenCookie(m, prepared[i].initiation)
			}
			count.cookies.Add(1)
			if index == main && ping == nil {
				return retryAfter, nil
			}
		case m[0] == 4 && session != nil && n == vpntest.SealedSize(len(ping)) &&
			binary.LittleEndian.Uint32(m[4:]) == main:
			took = min(took, time.Since(begin))
		}
		if err != nil {
			return 0, err
		}
	}
	return took, nil
}
