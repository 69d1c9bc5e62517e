package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// comparison is a part that measures two paths over the same lines.
type comparison struct {
	name          string
	control, path path
	lines         []line // unless -line names another
}

var comparisons = []comparison{
	{"line websocket", udpPath, websocketPath, []line{{mbits: 10, millis: 30}}},
	{"line dataplane", tunPath, userspacePath, []line{{mbits: 20, millis: 30, late: 0.3}}},
}

const (
	echoAddr  = iperfAddr + ":7000"
	echoSize  = 100
	echoPause = 20 * time.Millisecond
	slowStart = 2 // seconds at the beginning of a transfer, which do not count
)

// compare measures a transfer in each direction, and echoes beside it, on both paths. It also adds the ratios between
// the paths.
func (l *lab) compare(c candidate, paths comparison, n line, o options, add func(string, float64)) error {
	control := map[string]float64{}
	for _, p := range []path{paths.control, paths.path} {
		record := func(metric string, value float64) {
			name := fmt.Sprintf("%v, %s %s", n, p.name, metric)
			add(name, value)
			if p.name == paths.control.name {
				control[metric] = value
			} else {
				add(name+" ÷ "+paths.control.name, value/control[metric])
			}
		}
		if err := l.onPath(c, p, n, func(g *gateway, _ *process) error {
			up := l.echoBeside(g, flow{"up", ""}, o.seconds, record)
			down := l.echoBeside(g, flow{"down", "-R"}, o.seconds, record)
			return errors.Join(up, down)
		}); err != nil {
			return err
		}
	}
	return nil
}

// echoBeside measures the rate of a transfer, and the times of small echoes on a second TCP connection meanwhile.
func (l *lab) echoBeside(g *gateway, f flow, seconds int, add func(string, float64)) error {
	client, server, err := l.connectEcho()
	if err != nil {
		return fmt.Errorf("connect for echoes: %w", err)
	}
	var group errgroup.Group
	var times []float64
	group.Go(func() error {
		defer server.Close()
		_, _ = io.Copy(server, server) // the client reports failures
		return nil
	})
	group.Go(func() (err error) {
		defer server.Close()
		defer client.Close()
		time.Sleep(slowStart*time.Second + 500*time.Millisecond) // iperf3 needs some round trips to begin
		times, err = echoes(client, time.Duration(seconds)*time.Second)
		return err
	})
	f.args += fmt.Sprint(" -C cubic -O ", slowStart)
	err = l.toServer(g, f, seconds, func(metric string, value float64) {
		if metric == f.metric+" Mb/s" {
			add(metric, value)
		}
	})
	if err := errors.Join(err, group.Wait()); err != nil {
		return err
	}
	slices.Sort(times)
	add(f.metric+" echo ms", median(times))
	add(f.metric+" echo p95 ms", times[len(times)*95/100])
	return nil
}

// connectEcho returns both ends of a connection from the client's namespace to the server's.
func (l *lab) connectEcho() (client, server net.Conn, err error) {
	listener, err := inNamespace(serverNS, func() (net.Listener, error) { return net.Listen("tcp4", echoAddr) })
	if err != nil {
		return nil, nil, err
	}
	defer listener.Close()
	ctx, cancel := context.WithTimeout(l.ctx, readyLimit)
	defer cancel()
	defer context.AfterFunc(ctx, func() { listener.Close() })()
	dial := func() (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp4", echoAddr) }
	if client, err = inNamespace(clientNS, dial); err != nil {
		return nil, nil, err
	}
	if server, err = listener.Accept(); err != nil {
		return nil, nil, errors.Join(err, client.Close())
	}
	return client, server, nil
}

// echoes returns the times of echoes in milliseconds.
func echoes(c net.Conn, length time.Duration) (times []float64, err error) {
	end := time.Now().Add(length)
	b := make([]byte, echoSize)
	err = c.SetDeadline(end.Add(readyLimit))
	for ; err == nil && time.Now().Before(end); time.Sleep(echoPause) {
		begin := time.Now()
		if _, err = c.Write(b); err == nil {
			_, err = io.ReadFull(c, b)
		}
		times = append(times, 1000*time.Since(begin).Seconds())
	}
	return times, err
}
