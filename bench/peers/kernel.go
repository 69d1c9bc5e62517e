package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"
)

// kernelName is the gateway that is the kernel's WireGuard. The package comment explains its figures.
const kernelName = "kernel"

// kernelNote goes with every result that has the kernel's WireGuard.
const kernelNote = `kernel: It has no process, and cannot be pinned: it uses all cores, also in the pinned loads.
Its CPU time is that of its cards and NAPI threads, and of all kworker and ksoftirqd threads, which needs an idle host.
Not measurable, or not comparable: memory, CPU time in traffic and unmerged, loss and rates on one core, floods.`

// chooseGateways returns the gateways of the options that this host can run. A lack of the kernel's WireGuard is an
// error only if -only names it.
func (l *lab) chooseGateways(o options) ([]string, error) {
	if !slices.Contains(o.only, kernelName) {
		return o.only, nil
	}
	err := l.addKernelLink()
	if err == nil {
		l.stopAll()
		return o.only, nil
	}
	if o.named {
		return nil, &hintError{err, "load the module wireguard, or leave kernel out of -only"}
	}
	fmt.Fprintf(os.Stderr, "peers: the kernel's WireGuard is left out: %v\n", err)
	return slices.DeleteFunc(slices.Clone(o.only), func(name string) bool { return name == kernelName }), nil
}

// addKernelLink creates the gateway's interface. stopAll deletes it.
func (l *lab) addKernelLink() error {
	if err := l.ip("-n " + gatewayNS + " link add " + gatewayTUN + " type wireguard"); err != nil {
		return fmt.Errorf("this host cannot create a link of type wireguard: %w", err)
	}
	l.kernelLink = true
	return nil
}

// startKernel sets up the kernel's WireGuard with these devices.
func (l *lab) startKernel(devices []device) (*gateway, error) {
	if err := l.addKernelLink(); err != nil {
		return nil, err
	}
	g, err := l.configurePlain(devices)
	if err != nil {
		return nil, err
	}
	g.workers = new(kernelWorkers)
	stat, err := os.ReadFile("/proc/stat")
	if err != nil {
		return nil, fmt.Errorf("find out how the kernel accounts for interrupts: %w", err)
	}
	if !accountsInterrupts(string(stat)) {
		return g, nil
	}
	// The decrypted packets are forwarded in a softirq, which no thread's clock would count here.
	if _, err := l.in(gatewayNS, "1", "tee", "/sys/class/net/"+gatewayTUN+"/threaded"); err != nil {
		return nil, fmt.Errorf("move the link's NAPI into threads: %w", err)
	}
	return g, nil
}

// accountsInterrupts reports whether the kernel keeps interrupts and softirqs out of the threads' CPU time
// (CONFIG_IRQ_TIME_ACCOUNTING). Only such a kernel has time for interrupts in stat, the text of /proc/stat.
func accountsInterrupts(stat string) bool {
	const irq = 6 // after cpu, user, nice, system, idle and iowait
	fields := strings.Fields(stat)
	return len(fields) > irq && fields[irq] != "0"
}

// kernelWorkers meters the threads in which the kernel's WireGuard works. It shares the kworker and ksoftirqd threads
// with the rest of the machine, so other work can make the figure too high. The zero value is ready for use.
type kernelWorkers struct {
	last map[int]time.Duration // by thread
	sum  time.Duration
}

// cpu returns the CPU time of the threads so far. Workers come and go, so it adds up what each has used since the last
// call. A worker ends only after five idle minutes, and so takes no time of a measurement with it.
func (w *kernelWorkers) cpu() (time.Duration, error) {
	now := map[int]time.Duration{}
	for _, id := range threadsNamed("kworker/", "ksoftirqd/", "napi/"+gatewayTUN) {
		if used, err := cpuClock(id); err == nil { // or it has just ended
			now[id] = used
		}
	}
	if len(now) == 0 {
		return 0, &hintError{errors.New("the kernel's threads are not visible"), "run it outside a container"}
	}
	w.update(now)
	return w.sum, nil
}

// update takes the clocks of the threads that exist now.
func (w *kernelWorkers) update(now map[int]time.Duration) {
	for id, used := range now {
		if used >= w.last[id] { // or a new thread has the ID
			used -= w.last[id]
		}
		w.sum += used
	}
	w.last = now
}
