package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"time"
)

// loadCommand is the first command-line argument of the child process that simulates the devices.
const loadCommand = "load"

// job tells the child process which load to generate. The child waits for a go-ahead from the parent before each phase,
// and sends an outcome after the phase.
type job struct {
	Devices []playedDevice // each gets a port of its own
	Server  [32]byte       // the public key that all devices send initiations to
	Inner   netip.Addr     // of the gateway, in the tunnel
	// number of handshakes in each phase, round-robin over the devices; if empty, one power cut is run
	Phases []int
	Fleet  []fleetLoad // if not empty, the devices connect at once, and each load is a phase
	Exit   bool        // the fleet's server is behind exitLink, instead of on the devices' link
	Flood  *floodJob   // if not nil, it replaces Phases

	Queries *queryJob // if not nil, it is the only phase
}

type playedDevice struct {
	Private [32]byte
	From    netip.Addr     // its outer address; the zero value stands for clientOuter
	To      netip.AddrPort // where it sends its initiation
	Address netip.Addr     // in the tunnel
	Backups []backup       // the simulated router admits packets only from these and from To
}

type backup struct {
	Public [32]byte
	To     netip.AddrPort
}

type outcome struct {
	Done, Cookies int     // number of first initiations answered with a response, and with a cookie
	Seconds       float64 // of the phase
	// power cut: seconds from each device's scheduled start to its first ping reply, or giveUpAfter. See also pingAll
	// and roundTrips
	Waits []float64

	Sent, Delivered int // fleet and flood: packets; queries: queries and answers

	Resolved netip.Addr // queries only: the address in the last answer
}

// loadChild is a process of this program in the client's namespace.
type loadChild struct {
	cmd *exec.Cmd
	in  io.WriteCloser
	out *json.Decoder

	linger time.Duration // how long CPU time is still counted after a phase
}

// startLoad starts the child process, and waits until the child has precomputed all handshake initiations. If the
// parameter core is not negative, the child is pinned to that core.
func (l *lab) startLoad(j job, core int) (*loadChild, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	args := []string{"netns", "exec", clientNS}
	if core >= 0 {
		args = append(args, "taskset", "-c", strconv.Itoa(core))
	}
	cmd := exec.CommandContext(l.ctx, "ip", append(args, self, loadCommand)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Stderr = os.Stderr
	in, err1 := cmd.StdinPipe()
	out, err2 := cmd.StdoutPipe()
	if err := errors.Join(err1, err2); err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	c := &loadChild{cmd, in, json.NewDecoder(out), bookkeeping}
	var ready outcome
	if err := errors.Join(json.NewEncoder(in).Encode(j), c.out.Decode(&ready)); err != nil {
		c.end()
		return nil, fmt.Errorf("prepare load: %w", err)
	}
	return c, nil
}

func (c *loadChild) end() {
	_ = c.cmd.Process.Kill()
	_ = c.cmd.Wait()
}

// phase runs the next phase. It returns the outcome, and the CPU time that the gateways used during the phase.
func (c *loadChild) phase(gateways ...*gateway) (got outcome, cpu time.Duration, err error) {
	before, err := totalCPU(gateways)
	if err != nil {
		return got, 0, err
	}
	if _, err := io.WriteString(c.in, "true\n"); err != nil {
		return got, 0, err
	}
	if err := c.out.Decode(&got); err != nil {
		return got, 0, fmt.Errorf("load: %w", err)
	}
	time.Sleep(c.linger)
	after, err := totalCPU(gateways)
	return got, after - before, err
}

func totalCPU(gateways []*gateway) (sum time.Duration, err error) {
	for _, g := range gateways {
		cpu, err := g.cpu()
		if err != nil {
			return 0, err
		}
		sum += cpu
	}
	return sum, nil
}

// runLoad is the main function of the child.
func runLoad() error {
	in, out := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	var j job
	if err := in.Decode(&j); err != nil {
		return err
	}
	phases, err := preparePhases(j)
	if err != nil {
		return err
	}
	if err := out.Encode(outcome{}); err != nil { // ready
		return err
	}
	for _, phase := range phases {
		var goAhead bool
		if err := in.Decode(&goAhead); err != nil {
			return err
		}
		got, err := phase()
		if err := errors.Join(err, out.Encode(got)); err != nil {
			return err
		}
	}
	_, err = io.Copy(io.Discard, os.Stdin) // the ports stay open
	return err
}
