//go:build lab

package lab_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

const (
	programPace = 100 * time.Millisecond // between the messages of a busy program
	marker      = "alive"                // in each line of output that has come from a server
	rdpPort     = 3389
)

// TestLabPrograms is like TestLabConnections and TestLabConnectionsNATAddress, with Debian's ssh, psql, smbclient, curl and FreeRDP
// behind a router, and their servers behind a stateful firewall. None of these programs reconnects.
func TestLabPrograms(t *testing.T) {
	labtest.SkipUnlessLong(t, "a lab runs in real time")
	testenv.NeedPrograms(t, "sshd", "ssh", "psql", "smbd", "smbclient", "curl", "xrdp", "xfreerdp", "Xvfb", "xdotool")
	t.Run("lone gateway", func(t *testing.T) { playPrograms(newServerSite(t, 1, false), loneEvents) })
	t.Run("three gateways", func(t *testing.T) { playPrograms(newServerSite(t, 3, false), maintenanceEvents) })
	t.Run("NAT address", func(t *testing.T) { playPrograms(newServerSite(t, 3, true), []siteEvent{killEvent, powerOffEvent}) })
}

// playPrograms plays each event with freshly started programs, five times with -lab.full, and logs each program's longest stall.
func playPrograms(s *serverSite, events []siteEvent) {
	s.clients = []*labtest.Node{s.addMovable("laptop")}
	for _, name := range []string{"other1", "other2", "other3"} { // a gateway that joins gets only a surplus of devices
		s.addStock(name, labtest.PortKept)
	}
	s.waitClients()
	w := newWorkplace(s)
	var names []string
	head := []any{"program"}
	cells := map[string][]any{} // by program
	for _, e := range events {
		results := map[string][]labtest.Outcome{}
		for range size(1, 5) {
			g := s.prepare()
			programs := w.startPrograms()
			s.lab.Must(s.exitOf(w.client) == g, "the programs' connections leave at %s", g.Name)
			names = nil
			for _, o := range undergo(s, e, g, programs) {
				names = append(names, o.Name)
				results[o.Name] = append(results[o.Name], o)
			}
			for _, p := range programs {
				p.stop()
			}
		}
		head = append(head, e.name)
		for name, outcomes := range results {
			if lost, slowest := summarize(outcomes); len(lost) > 0 {
				cells[name] = append(cells[name], fmt.Sprint(len(lost), " LOST"))
			} else {
				cells[name] = append(cells[name], slowest.Stall)
			}
		}
	}
	var table labtest.Table
	table.Row(head...)
	for _, name := range names {
		table.Row(append([]any{name}, cells[name]...)...)
	}
	s.t.Log(&table)
}

// workplace is a client machine and the servers that its programs use.
type workplace struct {
	*serverSite
	client, host *labtest.Node
	addr         netip.Addr // of host
	dir          string     // files of the servers and the programs
	runs         int
}

// serverScripts start the servers in the directory $0.
var serverScripts = map[uint16]string{
	22: `ssh-keygen -qN '' -t ed25519 -f host_key; ssh-keygen -qN '' -t ed25519 -f user_key; mkdir /run/sshd
		exec "$(command -v sshd)" -De -f /dev/null -h "$0/host_key" -o AuthorizedKeysFile="$0/user_key.pub" -o StrictModes=no -o UsePAM=yes`,
	5432: `PATH=$(echo /usr/lib/postgresql/*/bin | tr ' ' :):$PATH; install -do postgres db; as='setpriv --reuid postgres --regid postgres --clear-groups'
		$as initdb -NA trust db; echo 'host all all all trust' >>db/pg_hba.conf; exec $as postgres -D db -h '*' -k ''`,
	445: `mkdir smb; { echo '[global]'; for d in 'private dir' 'lock dir' 'state directory' 'cache directory' 'pid directory' 'ncalrpc dir'; do
		echo "$d = $0/smb"; done; printf 'map to guest = bad user\nload printers = no\n[share]\npath = %s/share\nguest ok = yes\n' "$0"; } >smb.conf
		exec smbd -F --no-process-group --debug-stdout -s smb.conf -l smb`,
	rdpPort: `mkdir /run/xrdp; sed "s|^LogFile=.*|LogFile=$0/xrdp.log|; s|^EnableSyslog=.*|EnableSyslog=false|" /etc/xrdp/xrdp.ini >xrdp.ini
		exec xrdp --nodaemon --config xrdp.ini`,
}

// contained returns a command for a shell script that runs in dir, which is its $0, with its own /run. All its processes end with it.
func contained(dir, script string) []string {
	return []string{"unshare", "--mount", "--ipc", "--pid", "--kill-child", "sh", "-ec", `mount -t tmpfs none /run; cd "$0"; ` + script, dir}
}

func newWorkplace(s *serverSite) *workplace {
	server := s.servers[1]
	dir, err := os.MkdirTemp("", "programs") // unlike t.TempDir, the servers' users can reach it
	s.must(err)
	s.t.Cleanup(func() { s.must(os.RemoveAll(dir)) })
	s.must(os.Chmod(dir, 0o755))
	s.must(os.MkdirAll(filepath.Join(dir, "share", "inbox"), 0o755))
	w := &workplace{
		serverSite: s,
		client:     s.clients[0],
		host:       server.Node,
		addr:       server.addrs[0],
		dir:        dir,
	}
	s.must(os.WriteFile(filepath.Join(dir, "share", marker), nil, 0o644))
	for port, script := range serverScripts {
		w.host.Start(fmt.Sprint("server-", port), nil, contained(w.dir, script)...)
	}
	s.must(w.host.AddAddress("servers", netip.PrefixFrom(w.addr.Next(), 24))) // for the second desktop
	w.serveHTTP()
	for _, display := range []string{"1", "2"} { // only abstract sockets, which belong to the network namespace
		w.client.Start("display-"+display, nil, "Xvfb", ":"+display, "-nolock", "-nolisten", "unix", "-noreset", "-screen", "0", "800x600x24")
		s.lab.Eventually(recoverLimit, "the display is up", func() bool {
			_, err := w.client.Try("", "env", "DISPLAY=:"+display, "xdotool", "getmouselocation")
			return err == nil
		})
	}
	for port := range serverScripts {
		s.lab.Eventually(recoverLimit, fmt.Sprint("a server listens at port ", port), func() bool {
			conn, err := w.host.Dial(netip.AddrPortFrom(w.addr, port), time.Second)
			return err == nil && conn.Close() == nil
		})
	}
	return w
}

// serveHTTP serves /stream, which never ends, /wait, which pauses until a file exists, and /echo.
func (w *workplace) serveHTTP() {
	say := func(out http.ResponseWriter) bool {
		_, err := fmt.Fprintln(out, marker)
		return err == nil && http.NewResponseController(out).Flush() == nil
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/stream", func(out http.ResponseWriter, _ *http.Request) {
		for say(out) {
			w.lab.Observe(programPace)
		}
	})
	mux.HandleFunc("/wait/{file}", func(out http.ResponseWriter, r *http.Request) {
		for say(out); r.Context().Err() == nil; w.lab.Observe(programPace) {
			if _, err := os.Stat(filepath.Join(w.dir, r.PathValue("file"))); err == nil {
				say(out)
				<-r.Context().Done()
			}
		}
	})
	mux.HandleFunc("/echo", func(out http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(out).EnableFullDuplex() // HTTP/1 supports it
		for lines := bufio.NewScanner(r.Body); lines.Scan(); {
			say(out)
		}
	})
	ln, err := w.host.Listen(netip.AddrPortFrom(w.addr, 80))
	w.must(err)
	server := &http.Server{Handler: mux, ConnState: func(conn net.Conn, _ http.ConnState) { _ = conn.(*net.TCPConn).SetKeepAlive(false) }}
	var wg sync.WaitGroup
	wg.Go(func() { _ = server.Serve(ln) }) // until Close
	w.t.Cleanup(func() {
		server.Close()
		wg.Wait()
	})
}

// startPrograms starts all programs, and waits until each has an answer from its server.
func (w *workplace) startPrograms() []*program {
	w.runs++
	addr := w.addr.String()
	// A server speaks first when its file appears. Only smbclient watches the share.
	file := func(name string) string { return filepath.Join(w.dir, name+"-"+marker+strconv.Itoa(w.runs)) }
	appear := func(name string) func() { return func() { w.must(os.WriteFile(file(name), nil, 0o644)) } }
	const (
		ssh  = `exec ssh -F /dev/null -i user_key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error root@`
		psql = `exec stdbuf -oL psql -XAtq -U postgres -h `
		curl = `exec curl -qsSN --noproxy '*' `
		rows = "select '" + marker + "'"
	)
	smb := "exec stdbuf -oL smbclient -N -s /dev/null //" + addr + "/share"
	programs := []*program{
		{name: "ssh, busy", script: ssh + addr + ` 'while echo ` + marker + `; do sleep 0.1; done'`},
		{name: "ssh, client first", script: ssh + addr + " cat", request: marker},
		{name: "ssh, server first", wake: appear("ssh"), script: fmt.Sprintf(
			`%s%s 'echo %s; until ls %s 2>/dev/null; do sleep 0.1; done; cat'`, ssh, addr, marker, file("ssh"))},
		{name: "psql, busy", script: psql + addr, first: rows + ` \watch 0.1`},
		{name: "psql, client first", script: psql + addr, request: rows + ";"},
		{name: "psql, server first", script: psql + addr, wake: appear("psql"), first: fmt.Sprintf(
			"%s; do $$ begin while (pg_stat_file('%s', true)).size is null loop perform pg_sleep(0.1); end loop; raise info '%s'; end $$;",
			rows, file("psql"), marker)},
		{name: "smbclient, busy", script: smb, request: "ls " + marker, repeats: true},
		{name: "smbclient, client first", script: smb, request: "ls " + marker},
		{name: "smbclient, server first", script: smb + " -t 3600 -c 'ls " + marker + "; notify inbox'", wake: appear("share/inbox/smb")},
		{name: "curl, busy", script: curl + "http://" + addr + "/stream"},
		{name: "curl, client first", script: curl + "-T . -H Expect: http://" + addr + "/echo", request: marker},
		{name: "curl, server first", script: curl + "http://" + addr + "/wait/" + filepath.Base(file("curl")), wake: appear("curl")},
		w.desktop(1, &program{name: "FreeRDP, busy", repeats: true}),
		w.desktop(2, &program{name: "FreeRDP, client first"}),
	}
	for _, p := range programs {
		p.start(w)
	}
	for _, p := range programs {
		if !w.lab.Within(recoverLimit, func() bool { return p.count() > 0 }) {
			w.t.Fatalf("%s gets no answer: %s", p.name, p.lastOutput())
		}
	}
	w.lab.Observe(time.Second) // the desktops draw their login windows
	for _, p := range programs {
		p.resetStall()
	}
	return programs
}

// desktop makes p FreeRDP at xrdp's login window, and returns p. A request is a key stroke, and an answer is data from the
// server. Each display uses another address of the server, so that its data can be told apart.
func (w *workplace) desktop(display int, p *program) *program {
	server := netip.AddrPortFrom([]netip.Addr{w.addr, w.addr.Next()}[display-1], rdpPort)
	p.request = "key Tab"
	p.script = fmt.Sprintf(`export DISPLAY=:%d HOME="$0"; exec 3<&0; xdotool - <&3 & exec xfreerdp /v:%s /u: /cert:ignore /size:800x600 -decorations`, display, server)
	p.received = func() uint64 {
		n, _ := w.client.ReceivedFrom(server) // zero shows as a stall
		return n
	}
	return p
}

// program is a client program that holds one connection. It is busy unless it has wake, or a request that it does not repeat.
type program struct {
	name    string
	script  string // see contained
	first   string // input at the start
	request string // input that makes the server answer; written at the start, and when the program is probed
	repeats bool   // the request is written again whenever the last one has been answered
	wake    func() // makes the server speak
	// received returns the bytes that have come from the server. If it is nil, each line of output with the marker is an answer.
	received func() uint64

	input io.Writer
	stop  func()
	ended chan struct{}

	mu       sync.Mutex // guards the fields below
	answers  int
	answered time.Time
	stall    time.Duration
	output   []string // the last lines that were no answers
}

func (p *program) start(w *workplace) {
	ctx, cancel := context.WithCancel(w.t.Context())
	cmd := w.client.Command(ctx, contained(w.dir, p.script)...)
	input, err := cmd.StdinPipe()
	w.must(err)
	output, err := cmd.StdoutPipe()
	w.must(err)
	cmd.Stderr = cmd.Stdout
	w.must(cmd.Start())
	var wg sync.WaitGroup
	p.input = input
	p.ended = make(chan struct{})
	p.stop = func() {
		cancel()
		wg.Wait()
	}
	w.t.Cleanup(p.stop)
	p.write(p.first + p.request)
	wg.Go(func() {
		defer close(p.ended)
		for lines := bufio.NewScanner(output); lines.Scan(); {
			p.note(lines.Text())
		}
		_ = cmd.Wait() // any end is a loss
	})
	wg.Go(func() { p.pace(ctx) })
}

// pace polls p.received, and repeats the request, until ctx ends.
func (p *program) pace(ctx context.Context) {
	var received uint64
	asked := 0 // the count of answers at the last request
	for tick := time.Tick(programPace); ctx.Err() == nil; <-tick {
		if p.received != nil {
			if n := p.received(); n > received {
				received = n
				p.note(marker)
			}
		}
		if n := p.count(); p.repeats && (n > asked || p.received != nil) { // not every key stroke has an answer
			asked = n
			p.write(p.request)
		}
	}
}

func (p *program) write(line string) {
	if line != "" {
		_, _ = io.WriteString(p.input, line+"\n") // a program that has ended is reported by Probe
	}
}

func (p *program) note(line string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !strings.Contains(line, marker) || strings.Contains(line, "NT_STATUS") { // smbclient's errors repeat the request
		p.output = append(p.output[max(0, len(p.output)-2):], line)
		return
	}
	now := time.Now()
	p.answers++
	p.stall = max(p.stall, now.Sub(p.answered))
	p.answered = now
}

func (p *program) count() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.answers
}

func (p *program) resetStall() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stall = 0
	p.answered = time.Now()
}

func (p *program) lastOutput() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return strconv.Quote(strings.Join(slices.DeleteFunc(slices.Clone(p.output), func(line string) bool { return line == "" }), "\n"))
}

// Probe implements [labtest.Prober].
func (p *program) Probe() func() (labtest.Outcome, bool) {
	before := p.count()
	if p.wake != nil {
		p.resetStall()
		p.wake()
	} else if p.request != "" && !p.repeats {
		p.resetStall()
		p.write(p.request)
	}
	return func() (labtest.Outcome, bool) {
		select {
		case <-p.ended:
			return labtest.Outcome{Name: p.name, Lost: "ended: " + p.lastOutput()}, true
		default:
		}
		if p.count() == before {
			return labtest.Outcome{Name: p.name, Lost: "hangs: " + p.lastOutput()}, false
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		return labtest.Outcome{Name: p.name, Stall: p.stall}, true
	}
}
