//go:build lab

package lab_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"net/textproto"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"gatemesh/node/lab/labtest"
)

// taskLimit is how long a new flow may take. A connection that was open during an event gets hangLimit.
const taskLimit = 10 * time.Second

// An officePath is where a task begins and ends.
type officePath struct {
	from    officeHost
	to      netip.Addr
	family  int                       // index in lists of addresses
	streams *labtest.ConnectionServer // at the far end
}

// toServer returns the paths from each remote machine to the n-th server.
func toServer(n int) func(*officeSite) []officePath {
	return func(o *officeSite) (paths []officePath) {
		for _, remote := range o.remotes {
			for family, to := range o.servers[n].addrs {
				paths = append(paths, officePath{remote, to, family, o.servers[n].ConnectionServer})
			}
		}
		return paths
	}
}

// fromDesks returns the paths from each desk to each remote machine.
func fromDesks(o *officeSite) (paths []officePath) {
	for _, desk := range o.desks {
		for _, remote := range o.remotes {
			for family, to := range remote.addrs {
				paths = append(paths, officePath{desk, to, family, remote.streams})
			}
		}
	}
	return paths
}

// dial opens a connection on the path, which is closed when ctx ends. The parameter local may be nil.
func (p officePath) dial(ctx context.Context, network string, local net.Addr, port uint16) (net.Conn, error) {
	dialer := &net.Dialer{Timeout: taskLimit, LocalAddr: local, KeepAlive: -1}
	conn, err := p.from.DialWith(dialer, network, netip.AddrPortFrom(p.to, port))
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	return conn, nil
}

// run runs a program at the path's beginning, and returns its output. It repeats a program that has succeeded, if the
// test was too busy to read the output in time.
func (p officePath) run(args ...string) (string, error) {
	out, err := p.from.Try("", args...)
	if errors.Is(err, exec.ErrWaitDelay) {
		return p.from.Try("", args...)
	}
	return out, err
}

// checkSource returns an error unless the far end has seen the true address of the path's beginning.
func (p officePath) checkSource(seen netip.Addr) error {
	if want := p.from.addrs[p.family]; seen != want {
		return fmt.Errorf("seen as %v, want %v", seen, want)
	}
	return nil
}

// An officeTask is something that people do through the VPN. The function open begins a session, which lasts until ctx
// ends. It returns a function that uses the session once. Both may be called from any goroutine.
type officeTask struct {
	name string
	open func(ctx context.Context, o *officeSite, p officePath) (use func() error, err error)
}

// statelessTask returns a task that keeps nothing open between its uses.
func statelessTask(name string, use func(officePath) error) officeTask {
	return officeTask{name, func(_ context.Context, _ *officeSite, p officePath) (func() error, error) {
		return func() error { return use(p) }, nil
	}}
}

// retry calls attempt until it succeeds, a few times at most. Datagrams are lost in a healthy network too, for example
// until their sender has learned the path's MTU.
func retry(attempt func() error) error {
	const attempts = 6
	for n := 1; ; n++ {
		if err := attempt(); err == nil || n == attempts {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func checkFile(content string) error {
	if content != servedFile {
		return fmt.Errorf("got %d bytes that differ from the file", len(content))
	}
	return nil
}

// FTP keeps its control connection, and fetches a file at each use.
var (
	passiveFTP = ftpTask((*ftpSession).fetchPassive)
	activeFTP  = ftpTask((*ftpSession).fetchActive)
)

type ftpSession struct {
	path    officePath
	conn    net.Conn
	control *textproto.Conn
}

func ftpTask(fetch func(*ftpSession, context.Context) error) officeTask {
	return officeTask{"FTP", func(ctx context.Context, _ *officeSite, p officePath) (func() error, error) {
		conn, err := p.dial(ctx, "tcp", nil, ftpPort)
		if err != nil {
			return nil, err
		}
		s := &ftpSession{p, conn, textproto.NewConn(conn)}
		if _, err := s.reply(220, taskLimit); err != nil {
			return nil, err
		}
		if _, err := s.command(230, "USER anonymous"); err != nil {
			return nil, err
		}
		return func() error {
			if _, err := s.command(200, "TYPE I"); err != nil {
				return err
			}
			return fetch(s, ctx)
		}, nil
	}}
}

// reply reads a reply, which must have the given code, and returns its text.
func (s *ftpSession) reply(code int, limit time.Duration) (string, error) {
	_ = s.conn.SetReadDeadline(time.Now().Add(limit)) // the read fails, too
	_, text, err := s.control.ReadResponse(code)
	if err != nil {
		return "", fmt.Errorf("wait for reply %d: %w", code, err)
	}
	return text, nil
}

func (s *ftpSession) command(code int, line string) (string, error) {
	if err := s.control.PrintfLine("%s", line); err != nil {
		return "", err
	}
	return s.reply(code, hangLimit)
}

func (s *ftpSession) fetchPassive(ctx context.Context) error {
	text, err := s.command(229, "EPSV")
	if err != nil {
		return err
	}
	var port uint16
	if _, err := fmt.Sscanf(text, "Entering Extended Passive Mode (|||%d|)", &port); err != nil {
		return fmt.Errorf("parse %q: %w", text, err)
	}
	return s.retrieve(func() (net.Conn, error) { return s.path.dial(ctx, "tcp", nil, port) })
}

func (s *ftpSession) fetchActive(context.Context) error {
	own := s.path.from.addrs[s.path.family]
	listener, err := s.path.from.Listen(netip.AddrPortFrom(own, 0))
	if err != nil {
		return err
	}
	defer listener.Close()
	port := listener.Addr().(*net.TCPAddr).Port
	line := fmt.Sprintf("EPRT |2|%v|%d|", own, port)
	if own.Is4() {
		line = fmt.Sprintf("PORT %s,%d,%d", strings.ReplaceAll(own.String(), ".", ","), port/256, port%256)
	}
	if _, err := s.command(200, line); err != nil {
		return err
	}
	_ = listener.(*net.TCPListener).SetDeadline(time.Now().Add(taskLimit)) // the listener is open
	return s.retrieve(listener.Accept)
}

// retrieve fetches the file over the data connection that the function connect returns.
func (s *ftpSession) retrieve(connect func() (net.Conn, error)) error {
	if err := s.control.PrintfLine("RETR file"); err != nil {
		return err
	}
	data, err := connect()
	if err != nil {
		return fmt.Errorf("open the data connection: %w", err)
	}
	defer data.Close()
	if _, err := s.reply(150, taskLimit); err != nil {
		return err
	}
	_ = data.SetDeadline(time.Now().Add(taskLimit)) // the read fails, too
	content, err := io.ReadAll(data)
	if err != nil {
		return err
	}
	if _, err := s.reply(226, taskLimit); err != nil {
		return err
	}
	return checkFile(string(content))
}

var taskSeconds = strconv.Itoa(int(taskLimit.Seconds()))

var fetchByTFTP = statelessTask("curl", func(p officePath) error {
	url := fmt.Sprintf("tftp://%v/file", netip.AddrPortFrom(p.to, tftpPort))
	content, err := p.run("curl", "-sS", "--max-time", taskSeconds, url)
	if err != nil {
		return err
	}
	return checkFile(content)
})

// listByNFS lists an export that admits only source ports below 1024.
var listByNFS = statelessTask("nfs-ls", func(p officePath) error {
	out, err := p.run("timeout", taskSeconds, "nfs-ls", fmt.Sprintf("nfs://%v/home?version=4", p.to))
	if err != nil {
		return fmt.Errorf("%w%s", err, strings.TrimSpace(out))
	}
	return nil
})

// holdNFS keeps a connection from a reserved port open, as a mount does, and calls the procedure NULL at each use.
var holdNFS = officeTask{"mount", func(ctx context.Context, _ *officeSite, p officePath) (func() error, error) {
	const firstPort = 665 // of Linux's client
	var conn net.Conn
	var err error = syscall.EADDRINUSE
	for port := firstPort; port < 1024 && errors.Is(err, syscall.EADDRINUSE); port++ {
		conn, err = p.dial(ctx, "tcp", &net.TCPAddr{Port: port}, nfsPort)
	}
	if err != nil {
		return nil, err
	}
	const lastRecord, xid, nfsProgram = 1 << 31, 1, 100003
	call := [11]uint32{lastRecord | 40, xid, 0, 2, nfsProgram, 4} // RFC 5531, without credentials
	success := [7]uint32{lastRecord | 24, xid, 1}
	return func() error {
		_ = conn.SetDeadline(time.Now().Add(hangLimit)) // the write fails, too
		if err := binary.Write(conn, binary.BigEndian, call); err != nil {
			return err
		}
		var reply [len(success)]uint32
		if err := binary.Read(conn, binary.BigEndian, &reply); err != nil {
			return err
		}
		if reply != success {
			return fmt.Errorf("the reply to NULL is %x, want %x", reply, success)
		}
		return nil
	}, nil
}}

// A responder answers a UDP datagram with one of the same size: the first idSize bytes, and then the sender's address.
const (
	responderPort = 5060
	idSize        = 8
	smallDatagram = 100
	largeDatagram = 4000
)

func startResponder(n *labtest.Node, addrs []netip.Addr) {
	for _, a := range addrs {
		n.ServeUDP(netip.AddrPortFrom(a, responderPort), func(datagram []byte, from netip.AddrPort) []byte {
			if len(datagram) >= smallDatagram {
				copy(datagram[idSize:], from.String()+" ")
			}
			return datagram
		})
	}
}

// A responderFlow is a UDP flow to a responder. Its socket accepts replies only from the responder's address.
type responderFlow struct {
	net.Conn
	from *labtest.Node
}

func (p officePath) openFlow(ctx context.Context) (responderFlow, error) {
	conn, err := p.dial(ctx, "udp", nil, responderPort)
	return responderFlow{conn, p.from.Node}, err
}

// keepFlow opens a flow that sends a keepalive each second.
func (o *officeSite) keepFlow(ctx context.Context, p officePath) (responderFlow, error) {
	f, err := p.openFlow(ctx)
	if err != nil {
		return f, err
	}
	o.calls.Go(func() {
		for ; ctx.Err() == nil; time.Sleep(time.Second) {
			_, _ = f.Write([]byte{0}) // a keepalive may be lost
		}
	})
	return f, nil
}

// exchange passes one request to the function send, and returns the source that the responder has seen.
func (f responderFlow) exchange(size int, send func([]byte) error) (netip.AddrPort, error) {
	request, reply := make([]byte, size), make([]byte, size+1)
	rand.Read(request)
	if err := send(request); err != nil {
		return netip.AddrPort{}, err
	}
	_ = f.SetReadDeadline(time.Now().Add(2 * time.Second)) // the read fails, too
	for {
		n, err := f.Read(reply)
		if err != nil {
			return netip.AddrPort{}, fmt.Errorf("%d bytes: %w", size, err)
		}
		if n == size && bytes.HasPrefix(reply, request[:idSize]) {
			source, _, _ := strings.Cut(string(reply[idSize:n]), " ")
			return netip.ParseAddrPort(source)
		}
	}
}

func (f responderFlow) send(request []byte) error {
	_, err := f.Write(request)
	return err
}

func (f responderFlow) sendReversed(request []byte) error {
	from, to := f.LocalAddr().(*net.UDPAddr).AddrPort(), f.RemoteAddr().(*net.UDPAddr).AddrPort()
	return f.from.SendReversed(from, to, request)
}

// ask repeats a request until it has a reply, and returns the source that the responder has seen.
func (f responderFlow) ask(size int) (source netip.AddrPort, err error) {
	err = retry(func() error {
		source, err = f.exchange(size, f.send)
		return err
	})
	return source, err
}

// askAnew is like ask, on a new flow.
func (p officePath) askAnew(ctx context.Context, size int) (netip.AddrPort, error) {
	f, err := p.openFlow(ctx)
	if err != nil {
		return netip.AddrPort{}, err
	}
	return f.ask(size)
}

// callWithAudio keeps a flow for signalling, like a phone. That flow must keep its source. Each use opens a flow for
// audio to each server, which must come from the address of the signalling.
var callWithAudio = officeTask{"call", func(ctx context.Context, o *officeSite, p officePath) (func() error, error) {
	signalling, err := o.keepFlow(ctx, p)
	if err != nil {
		return nil, err
	}
	registered, err := signalling.ask(smallDatagram)
	if err != nil {
		return nil, err
	}
	return func() error {
		source, err := signalling.ask(smallDatagram)
		if err != nil {
			return fmt.Errorf("signalling: %w", err)
		}
		if source != registered {
			return fmt.Errorf("signalling from %v, but registered from %v", source, registered)
		}
		for _, server := range o.servers {
			audio := officePath{from: p.from, to: server.addrs[p.family]}
			source, err := audio.askAnew(ctx, smallDatagram)
			if err != nil {
				return fmt.Errorf("audio: %w", err)
			}
			if source.Addr() != registered.Addr() {
				return fmt.Errorf("audio to %v from %v, but signalling from %v", audio.to, source, registered)
			}
		}
		return nil
	}, nil
}}

// sendFragments exchanges large datagrams on an old flow and on a new flow in turn. Then the old flow sends its
// fragments in reverse, so that the fragments without ports arrive while the new flow is the latest.
var sendFragments = officeTask{"UDP", func(ctx context.Context, o *officeSite, p officePath) (func() error, error) {
	old, err := o.keepFlow(ctx, p)
	if err != nil {
		return nil, err
	}
	return func() error {
		if _, err := old.ask(largeDatagram); err != nil {
			return fmt.Errorf("old flow: %w", err)
		}
		fresh, err := p.openFlow(ctx)
		if err != nil {
			return err
		}
		return retry(func() error {
			if _, err := fresh.exchange(largeDatagram, fresh.send); err != nil {
				return fmt.Errorf("new flow: %w", err)
			}
			if _, err := old.exchange(largeDatagram, old.sendReversed); err != nil {
				return fmt.Errorf("old flow, in reverse: %w", err)
			}
			return nil
		})
	}, nil
}}

var connectToDevice = statelessTask("TCP", func(p officePath) error {
	c, err := p.streams.Open(p.from.Node, p.to, labtest.Idle, taskLimit)
	if err != nil {
		return err
	}
	defer c.Close()
	return p.checkStream(c)
})

// queryDevice exchanges small and large datagrams, on an old flow and on a new flow.
var queryDevice = officeTask{"UDP", func(ctx context.Context, o *officeSite, p officePath) (func() error, error) {
	old, err := o.keepFlow(ctx, p)
	if err != nil {
		return nil, err
	}
	return func() error {
		for _, size := range []int{smallDatagram, largeDatagram} {
			if _, err := old.ask(size); err != nil {
				return fmt.Errorf("old flow: %w", err)
			}
			source, err := p.askAnew(ctx, size)
			if err != nil {
				return fmt.Errorf("new flow: %w", err)
			}
			if err := p.checkSource(source.Addr()); err != nil {
				return err
			}
		}
		return nil
	}, nil
}}

// pingDevice also checks the reply's source, because ping accepts a reply from any address.
var pingDevice = statelessTask("ping", func(p officePath) error {
	out, err := p.run("ping", "-n", "-c", "1", "-w", taskSeconds, p.to.String())
	if !strings.Contains(out, fmt.Sprintf("bytes from %v: ", p.to)) {
		return fmt.Errorf("no reply from that address: %q, %v", out, err)
	}
	return nil
})

// holdStream returns a task that keeps a TCP connection open.
func holdStream(pattern labtest.Pattern) officeTask {
	return officeTask{string(pattern), func(ctx context.Context, _ *officeSite, p officePath) (func() error, error) {
		c, err := p.streams.Open(p.from.Node, p.to, pattern, taskLimit)
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, c.Close)
		return func() error { return p.checkStream(c) }, nil
	}}
}

// checkStream returns an error unless a connection on the path carries data now.
func (p officePath) checkStream(c *labtest.Connection) error {
	if lost := labtest.Check([]*labtest.Connection{c}, hangLimit)[0].Lost; lost != "" {
		return errors.New(lost)
	}
	return p.checkSource(c.Source)
}
