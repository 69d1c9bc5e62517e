package labtest

import (
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// A Ping is ping(8) running on a node.
type Ping struct {
	node     *Node
	interval time.Duration
	process  *Process
}

// Ping sends an echo request to target every interval (at least 2 ms) until
// [Ping.Stop] or the end of the test.
func (n *Node) Ping(target netip.Addr, interval time.Duration) *Ping {
	n.lab.tb.Helper()
	n.lab.pings++
	name := "ping" + strconv.Itoa(n.lab.pings)
	seconds := strconv.FormatFloat(interval.Seconds(), 'f', 3, 64)
	return &Ping{n, interval, n.Start(name, nil, "ping", "-n", "-D", "-O", "-i", seconds, target.String())}
}

// PingOnce sends one echo request and returns the round-trip time. It returns an error if no reply arrives within
// limit. It may be called from any goroutine.
func (n *Node) PingOnce(target netip.Addr, limit time.Duration) (time.Duration, error) {
	seconds := strconv.FormatFloat(limit.Seconds(), 'f', 3, 64)
	out, err := n.Try("", "ping", "-n", "-D", "-c", "1", "-W", seconds, target.String())
	if err != nil {
		return 0, fmt.Errorf("no answer from %v: %w", target, err)
	}
	log := parsePing(out, limit)
	if len(log.Replies) == 0 {
		return 0, fmt.Errorf("no answer from %v in %q", target, out)
	}
	return log.Replies[0].RTT, nil
}

// Log returns what the ping has seen so far.
func (p *Ping) Log() PingLog { return parsePing(p.process.Log(), p.interval) }

// Stop ends the ping and returns what it saw.
func (p *Ping) Stop() PingLog {
	p.process.wanted = true
	p.process.Signal(syscall.SIGCONT)
	p.process.Signal(syscall.SIGINT)
	select {
	case <-p.process.done:
	case <-time.After(stopLimit):
		p.process.Kill()
	}
	return p.Log()
}

// PingLog holds the results of a ping, in chronological order.
type PingLog struct {
	Replies    []Reply
	Lost       []time.Time // send times of the requests that got no reply
	Duplicates int         // replies to a request that already had a reply
	Errors     int         // answers by ICMP errors
}

// Reply is one answer.
type Reply struct {
	Seq int // sequence number of the request; starts at 1, wraps at 65536
	At  time.Time
	RTT time.Duration
}

var (
	replyLine = regexp.MustCompile(`^\[(\d+\.\d+)\] \d+ bytes from \S+ icmp_seq=(\d+) .*time=([\d.]+) ms( \(DUP!\))?`)
	openLine  = regexp.MustCompile(`^\[(\d+\.\d+)\] no answer yet for icmp_seq=(\d+)`)
	errorLine = regexp.MustCompile(`^\[(\d+\.\d+)\] From \S+ icmp_seq=(\d+) `)
)

// pingGrace is the time allowed for outstanding replies to arrive when a ping is stopped.
const pingGrace = 250 * time.Millisecond

// parsePing parses the output of `ping -D -O -i interval`. The output must cover at most 65535 requests, because
// sequence numbers are assumed to be unique. Unknown lines, such as an incomplete last line, are skipped.
//
// ping prints "no answer yet" for a request that is still unanswered when the next request is sent. Such a request
// counts as lost unless its reply arrives later. A request that was sent less than [pingGrace] before the end of the
// output never counts as lost.
func parsePing(text string, interval time.Duration) (log PingLog) {
	answered := make(map[int]bool)
	type request struct {
		seq  int
		sent time.Time
	}
	var open []request
	var end time.Time
	for line := range strings.Lines(text) {
		if m := replyLine.FindStringSubmatch(line); m != nil {
			r, ok := parseReply(m[1], m[2], m[3])
			if ok {
				end = r.At
			}
			switch {
			case !ok:
			case m[4] != "" || answered[r.Seq]:
				log.Duplicates++
			default:
				answered[r.Seq] = true
				log.Replies = append(log.Replies, r)
			}
		} else if m := openLine.FindStringSubmatch(line); m != nil {
			if r, ok := parseReply(m[1], m[2], "0"); ok {
				open = append(open, request{r.Seq, r.At.Add(-interval)})
				end = r.At
			}
		} else if m := errorLine.FindStringSubmatch(line); m != nil {
			log.Errors++
			if r, ok := parseReply(m[1], m[2], "0"); ok {
				open = append(open, request{r.Seq, r.At})
				end = r.At
			}
		}
	}
	for _, r := range open {
		if !answered[r.seq] && end.Sub(r.sent) >= pingGrace {
			answered[r.seq] = true // announced twice, lost once
			log.Lost = append(log.Lost, r.sent)
		}
	}
	return log
}

// parseReply parses the time stamp, the sequence number and the round-trip time of one of ping's lines.
func parseReply(at, seq, ms string) (r Reply, ok bool) {
	seconds, micros, _ := strings.Cut(at, ".")
	s, err1 := strconv.ParseInt(seconds, 10, 64)
	us, err2 := strconv.ParseInt(micros, 10, 64)
	n, err3 := strconv.Atoi(seq)
	rtt, err4 := strconv.ParseFloat(ms, 64)
	if errors.Join(err1, err2, err3, err4) != nil || len(micros) != 6 {
		return Reply{}, false
	}
	return Reply{n, time.Unix(s, us*1000), time.Duration(rtt * float64(time.Millisecond))}, true
}

// LostSince counts the lost requests that were sent at or after t.
func (l PingLog) LostSince(t time.Time) (n int) {
	for _, sent := range l.Lost {
		if !sent.Before(t) {
			n++
		}
	}
	return n
}

// Gap returns the longest interval between two consecutive replies. It considers only intervals that overlap the period
// between the times from and until. The result back reports whether any reply arrived after the period began. If none
// did, the gap is the time between the last reply and the end of the period.
func (l PingLog) Gap(from, until time.Time) (gap time.Duration, back bool) {
	var last time.Time
	for _, r := range l.Replies {
		if r.At.After(until) && last.After(until) {
			break
		}
		if r.At.After(from) {
			back = true
			if !last.IsZero() {
				gap = max(gap, r.At.Sub(last))
			}
		}
		last = r.At
	}
	if !back && !last.IsZero() {
		gap = until.Sub(last)
	}
	return gap, back
}

// A Period is the time between two moments.
type Period struct {
	From  time.Time
	Until time.Time
}

// String returns the period's length and its beginning.
func (p Period) String() string {
	return fmt.Sprintf("%v from %s", Round(p.Until.Sub(p.From)), p.From.Format("15:04:05.000"))
}

// Silences returns the parts of a period in which no reply arrived for at least the given time, in chronological order.
func (l PingLog) Silences(within Period, atLeast time.Duration) (silences []Period) {
	last := within.From
	endAt := func(t time.Time) {
		if t.Sub(last) >= atLeast {
			silences = append(silences, Period{last, t})
		}
		last = t
	}
	for _, r := range l.Replies {
		if r.At.After(within.From) && r.At.Before(within.Until) {
			endAt(r.At)
		}
	}
	endAt(within.Until)
	return silences
}

// FirstAfter returns the time of the first answer to a request that was sent
// after t.
func (l PingLog) FirstAfter(t time.Time) (at time.Time, ok bool) {
	for _, r := range l.Replies {
		if r.At.Add(-r.RTT).After(t) {
			return r.At, true
		}
	}
	return time.Time{}, false
}
