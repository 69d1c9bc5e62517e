package main

import (
	"fmt"
	"time"
)

const (
	bookkeeping = time.Second // CPU time is still counted for this long after the last handshake
	gatewayCore = 0           // of handshakes
	loadCore    = 1           // of the load
)

// handshakes starts a gateway on one core, measures the cost of its handshakes and of its connected devices, and stops
// it. Each device's first handshake is reported separately, because wireguard-go precomputes part of that handshake
// when the device is configured.
func (l *lab) handshakes(c candidate, n int, o options, add func(string, float64)) error {
	defer l.stopAll()
	devices := l.devicesOf(n)
	g, err := c.start(l, gatewayCore, devices)
	if err != nil {
		return err
	}
	j := job{Server: g.public, Phases: []int{n, o.handshakes}}
	for _, d := range devices {
		j.Devices = append(j.Devices, playedDevice{Private: d.private, To: outerOf(0)})
	}
	child, err := l.startLoad(j, loadCore)
	if err != nil {
		return err
	}
	defer child.end()
	for i, name := range []string{"first handshake", "handshake"} {
		got, cpu, err := child.phase(g)
		if err != nil {
			return err
		}
		if got.Done < j.Phases[i]*95/100 {
			return fmt.Errorf("%d of %d handshakes done, %d cookies", got.Done, j.Phases[i], got.Cookies)
		}
		add(fmt.Sprintf("%s, %d devices, µs", name, n), cpu.Seconds()*1e6/float64(got.Done))
		if i == 1 && c.name != kernelName { // the rate is that of one core
			add(fmt.Sprintf("%s, %d devices, /s", name, n), float64(got.Done)/got.Seconds)
		}
	}
	if g.process == nil {
		return nil
	}
	if err := rest(g, fmt.Sprintf("rss, %d connected, MB", n), o.settle, add); err != nil {
		return err
	}
	goroutines, err := g.process.goroutines()
	if err != nil {
		return err
	}
	add(fmt.Sprintf("goroutines, %d connected", n), float64(goroutines))
	return nil
}
