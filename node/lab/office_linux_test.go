//go:build lab

package lab_test

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"gatemesh/internal/testenv"
	"gatemesh/node/lab/labtest"
)

// officeSetups are the columns of the table in docs/availability.md. The first is the control.
var officeSetups = []struct {
	name  string
	start func(*officeSite) officeVPN
}{
	{"one server", startPlainServer},
	{"undeclared", func(o *officeSite) officeVPN { return startOfficeCluster(o) }},
	{"masqueraded", func(o *officeSite) officeVPN { return startOfficeCluster(o).declare() }},
	{"NAT address", func(o *officeSite) officeVPN {
		v4, v6 := natAddresses[0].Addr().String(), natAddresses[1].Addr().String()
		return startOfficeCluster(o).declare("--nat-address", v4, "--nat-address", v6)
	}},
	{"routed", func(o *officeSite) officeVPN {
		for _, server := range o.servers {
			o.routes = append(o.routes, officeRoute{server.Node, virtualHops()})
		}
		return startOfficeCluster(o).declare("--routed")
	}},
}

// What a cell of the table may say.
const (
	alwaysWorks = "yes"
	neverWorks  = "**no**"
	endsAtMove  = "**until it moves**" // sessions may break when the virtual address moves
)

// An officeWork is a row of the table in docs/availability.md.
type officeWork struct {
	name  string
	paths func(*officeSite) []officePath
	tasks []officeTask
	limit string // what the table may say of a cluster besides alwaysWorks; "": nothing
}

var officeWorkload = []officeWork{
	{name: "passive FTP", paths: toServer(0), tasks: []officeTask{passiveFTP}},
	{name: "active FTP", paths: toServer(0), tasks: []officeTask{activeFTP}, limit: neverWorks},
	{name: "active FTP with a rule", paths: toServer(1), tasks: []officeTask{activeFTP}, limit: endsAtMove},
	{name: "TFTP", paths: toServer(0), tasks: []officeTask{fetchByTFTP}},
	{name: "NFS", paths: toServer(0), tasks: []officeTask{listByNFS, holdNFS}},
	{name: "calls", paths: toServer(0), tasks: []officeTask{callWithAudio}},
	{name: "fragments", paths: toServer(0), tasks: []officeTask{sendFragments}},
	{name: "managing devices", paths: fromDesks, tasks: []officeTask{connectToDevice, queryDevice, pingDevice}},
	{name: "shadowing devices", paths: fromDesks, tasks: []officeTask{
		holdStream(labtest.Trickle), holdStream(labtest.Push), holdStream(labtest.Idle),
	}},
}

// officeMoments are the events between the two uses of each session, in their order.
var officeMoments = []struct {
	name         string
	happen       func(officeVPN)
	movesAddress bool
}{
	{"at rest", func(officeVPN) {}, false},
	{"rebalancing", officeVPN.rebalance, false},
	{"rolling update", officeVPN.update, true},
}

// TestLabOffice compares the cluster with one plain WireGuard server. It reads the table "Compared with one server" in
// docs/availability.md, and checks each cell by IPv4 and IPv6: at rest, through a rebalancing and through a rolling
// update.
func TestLabOffice(t *testing.T) {
	labtest.SkipUnlessLong(t, "a lab runs in real time")
	testenv.NeedPrograms(t, "vsftpd", "in.tftpd", "ganesha.nfsd", "nfs-ls", "curl")
	cells := readOfficeTable(t)
	for column, setup := range officeSetups {
		t.Run(setup.name, func(t *testing.T) {
			patient(t)
			o := newOfficeSite(t, setup.start)
			for _, moment := range officeMoments {
				sessions := o.workThrough(moment.happen)
				for row, work := range officeWorkload {
					if cell := cells[row][column]; cell != endsAtMove || !moment.movesAddress {
						o.judge(moment.name+": "+work.name, sessions[row], cell != neverWorks)
					}
				}
			}
		})
	}
}

// readOfficeTable returns the cells of the table in docs/availability.md, by row and column.
func readOfficeTable(t *testing.T) (rows [][]string) {
	page, err := os.ReadFile("../../docs/availability.md")
	if err != nil {
		t.Fatal(err)
	}
	head := "| work |"
	for _, setup := range officeSetups {
		head += " " + setup.name + " |"
	}
	_, table, _ := strings.Cut(string(page), "\n"+head+"\n")
	table, _, _ = strings.Cut(table, "\n\n")
	lines := strings.Split(strings.TrimSpace(table), "\n")[1:]
	if len(lines) != len(officeWorkload) {
		t.Fatalf("want a table with the head %q and %d rows:\n%s", head, len(officeWorkload), table)
	}
	for i, work := range officeWorkload {
		cells := strings.Split(strings.Trim(lines[i], "| "), " | ")
		if cells[0] != work.name || len(cells) != 1+len(officeSetups) {
			t.Fatalf("want the row %q with %d cells: %s", work.name, len(officeSetups), lines[i])
		}
		for column, cell := range cells[1:] {
			knownLimit := work.limit != "" && cell == work.limit && column > 0
			if cell != alwaysWorks && !knownLimit {
				t.Fatalf("%s, %s: %q is neither yes nor a known limit", work.name, officeSetups[column].name, cell)
			}
		}
		rows = append(rows, cells[1:])
	}
	return rows
}

// An officeSession is one task on one path.
type officeSession struct {
	name string
	use  func() error
	err  error // the first failure
}

// workThrough opens a session for each task on each of its paths. It uses each session before an event and after it,
// and returns the closed sessions by row of officeWorkload.
func (o *officeSite) workThrough(event func(officeVPN)) (rows [][]*officeSession) {
	ctx, closeSessions := context.WithCancel(o.t.Context())
	defer closeSessions()
	var running sync.WaitGroup
	for _, work := range officeWorkload {
		var row []*officeSession
		for _, path := range work.paths(o) {
			for _, task := range work.tasks {
				s := &officeSession{name: fmt.Sprintf("%s from %s to %v", task.name, path.from.Name, path.to)}
				row = append(row, s)
				running.Go(func() {
					s.use, s.err = task.open(ctx, o, path)
					if s.err == nil {
						s.try("before the event")
					}
				})
			}
		}
		rows = append(rows, row)
	}
	running.Wait()
	o.settle()
	event(o.vpn)
	o.waitDevices()
	o.settle()
	for _, s := range slices.Concat(rows...) {
		if s.err == nil {
			running.Go(func() { s.try("after the event") })
		}
	}
	running.Wait()
	return rows
}

func (s *officeSession) try(when string) {
	if err := s.use(); err != nil {
		s.err = fmt.Errorf("%s: %w", when, err)
	}
}

// judge asserts that all sessions have worked, or that none has.
func (o *officeSite) judge(what string, sessions []*officeSession, works bool) {
	o.t.Helper()
	var failures string
	good, want := 0, 0
	for _, s := range sessions {
		if s.err == nil {
			good++
		} else {
			failures += fmt.Sprintf("\n%s: %v", s.name, s.err)
		}
	}
	if works {
		want = len(sessions)
	}
	if good == want {
		failures = ""
	}
	o.lab.Must(good == want, "%s: %d of %d sessions work: %d%s", what, want, len(sessions), good, failures)
}
