package core

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"

	"gatemesh/internal/testenv"
	"gatemesh/node/internal/clientkind"
)

var (
	seeds       = flag.Int("core.seeds", testenv.Size(200, 5000), "number of seeds of TestSimulator")
	firstSeed   = flag.Int("core.seed", 0, "first seed of TestSimulator")
	depth       = flag.Int("core.depth", testenv.Size(0, 2), "number of steps after which TestSimulatorExhaustively adds the second fault")
	traceLines  = flag.Int("core.trace", 40, "lines of the trace of a failure")
	maxFailures = flag.Int("core.failures", 1, "number of failures after which the simulator stops")
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(1000) // the simulator keeps little, and allocates much
	m.Run()
}

// TestSimulatorScripts runs the scripts in testdata, each with several seeds unless it names one.
func TestSimulatorScripts(t *testing.T) {
	for _, path := range must(filepath.Glob("testdata/*.txt")) {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txt"), func(t *testing.T) {
			text := string(must(os.ReadFile(path)))
			runs := testenv.Size(1, 100)
			if strings.Contains(text, " seed=") {
				runs = 1
			}
			simulate(t, runs, func(i int) []string {
				return strings.Split(strings.Replace(text, "\ncluster ", fmt.Sprintf("\ncluster seed=%d ", i), 1), "\n")
			})
		})
	}
}

// TestSimulator runs random histories. Half of them have overlapping faults. A third have one fault, and a bound for the outage that
// the fault may cause. In the rest the faults last, and the majority must serve the devices.
//
//	go test ./node/internal/session/core -run 'TestSimulator$' -core.seeds 100000
func TestSimulator(t *testing.T) {
	simulate(t, *seeds, func(i int) []string { return randomScript(*firstSeed + i) })
}

// TestSimulatorExhaustively runs every pair of faults of three gateways, for one device of each of the kinds that the protocol tells
// apart. The second fault comes at once, after each of the next -core.depth steps in which a core acts, and when the cluster has
// reacted to the first fault.
func TestSimulatorExhaustively(t *testing.T) {
	setups := []struct{ addressing, device string }{
		{"own", "nat=symmetric backups=a,b,c"},
		{"own", "nat=cone prefer=b"},
		{"own", "nat=cone kind=android backups=a,b,c"},
		{"own", "kind=gluetun"},
		{"virtual", "nat=cone prefer=b"},
		{"balancer", "nat=cone"},
	}
	var faults []string
	for _, g := range []string{"a", "b", "c"} {
		for _, fault := range hostFaults {
			faults = append(faults, fault+" "+g)
		}
	}
	faults = append(faults, "sever a b", "sever a c", "sever b c", "reboot d1", "roam d1", "forget d1", "revoke d1 c")
	gaps := []string{"wait 5s"}
	for n := range *depth + 1 {
		gaps = append(gaps, fmt.Sprint("steps ", n))
	}
	all := len(setups) * len(gaps) * len(faults) * len(faults)
	stride := testenv.Size(151, 1) // a prime, so that the sample varies every choice
	if *depth > 0 {
		stride = 1
	}
	t.Logf("%d of %d histories", all/stride, all)
	simulate(t, all/stride, func(i int) []string {
		i *= stride
		// next takes the next digit of i, in base n.
		next := func(n int) int {
			digit := i % n
			i /= n
			return digit
		}
		setup := setups[next(len(setups))]
		return []string{
			"cluster gateways=3 addressing=" + setup.addressing, "device " + setup.device, "start", "wait 6s",
			faults[next(len(faults))], gaps[next(len(gaps))], faults[next(len(faults))], "wait 8s", "converge",
		}
	})
}

// TestSimulatorRacesInASplit splits five gateways, whose sides both reach a device. Each race has a window of a few
// milliseconds, and so needs many seeds.
func TestSimulatorRacesInASplit(t *testing.T) {
	const split = "start; sever a b; sever a c; sever a d; sever e b; sever e c; sever e d"
	for name, script := range map[string]string{
		"both sides drop the device of a peer test": "device nat=symmetric endpoint=d backups=d,a; " +
			split + "; wait 1500ms; heal a; heal e; wait 5s; outage 4s",
		"a late packet undoes a re-handshake": "device nat=symmetric endpoint=c backups=c,a,b prefer=e ping=20ms; " +
			split + "; wait 12s; outage 4s",
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, testenv.Size(40, 400), func(seed int) []string {
				return strings.Split(fmt.Sprintf("cluster gateways=5 delay=20ms seed=%d; %s", seed, script), "; ")
			})
		})
	}
}

// The simulator is deterministic, so that a seed reproduces a failure.
func TestSeedGivesTheSameTrace(t *testing.T) {
	for seed := range testenv.Size(15, 300) {
		first := runScript(randomScript(seed), withTrace)
		second := runScript(randomScript(seed), withTrace)
		if !slices.Equal(first.trace, second.trace) {
			t.Fatalf("seed %d gives two different traces", seed)
		}
		if first.order != second.order {
			t.Fatalf("seed %d schedules %d events, and then %d", seed, first.order, second.order)
		}
	}
}

// The core stays a state machine without I/O.
func TestCoreHasNoClockOrGoroutine(t *testing.T) {
	forbidden := regexp.MustCompile(`"(sync|sync/atomic|context|os)"|\btime\.(Now|Since|Until|After|AfterFunc|Sleep|NewT\w+|Tick)\(|\n\t+go |\bchan\b|\brand\.(N|IntN|Shuffle)\(|\*(vpn\.Gateway|mesh\.Mesh|cluster\.Store)\b`)
	for _, path := range append(must(filepath.Glob("*.go")), must(filepath.Glob("split/*.go"))...) {
		if found := forbidden.Find(must(os.ReadFile(path))); found != nil && !strings.HasSuffix(path, "_test.go") {
			t.Errorf("%s contains %q", path, found)
		}
	}
}

// The second argument of runScript.
const (
	withTrace    = true
	withoutTrace = false
)

// simulate runs n scripts on all cores. For a failure it prints the script, shortened as far as it still fails, and the end of the
// trace.
func simulate(t *testing.T, n int, script func(i int) []string) {
	var next, failures atomic.Int64
	var g errgroup.Group
	for range runtime.GOMAXPROCS(0) {
		g.Go(func() error {
			for {
				i := int(next.Add(1)) - 1
				if i >= n || int(failures.Load()) >= *maxFailures {
					return nil
				}
				if runScript(script(i), withoutTrace).failure == "" || int(failures.Add(1)) > *maxFailures {
					continue
				}
				short := shorten(script(i))
				s := runScript(short, withTrace)
				tail := s.trace[max(len(s.trace)-*traceLines, 0):]
				t.Errorf("%s\n\nscript:\n%s\n\ntrace:\n%s", s.failure, strings.Join(short, "\n"), strings.Join(tail, "\n"))
			}
		})
	}
	_ = g.Wait() // no error is returned
}

var digits = regexp.MustCompile(`[0-9.]+`)

// shorten removes the faults from a script that its failure does not need.
func shorten(script []string) []string {
	failureOf := func(script []string) string {
		return digits.ReplaceAllString(runScript(script, withoutTrace).failure, "")
	}
	want := failureOf(script)
	start := slices.IndexFunc(script, func(line string) bool { return strings.HasPrefix(line, "start") })
	if strings.Contains(want, "want") { // an expectation depends on all lines before it
		return script
	}
	for i := len(script) - 1; i > start; i-- {
		if shorter := slices.Delete(slices.Clone(script), i, i+1); failureOf(shorter) == want {
			script = shorter
		}
	}
	return script
}

var hostFaults = []string{"crash", "off", "stop", "freeze", "starve", "drain", "block", "sever", "deaf", "unplug", "hang", "stutter"}

// randomScript returns the history of a seed.
func randomScript(seed int) []string {
	r := scriptWriter{Rand: rand.New(rand.NewPCG(uint64(seed), 1))}
	switch seed % 12 {
	case 5, 11:
		r.addLastingFaults(seed)
		return r.lines
	case 1, 4, 10:
		r.addSiteFaults(seed)
		return r.lines
	}
	r.gateways = 2 + r.IntN(4)
	r.addressing = r.pick("own", "own", "own", "virtual", "virtual", "balancer", "announced")
	r.add("cluster seed=%d gateways=%d addressing=%s delay=%s %s", seed, r.gateways, r.addressing, r.pick("1ms", "5ms", "20ms"),
		r.pick("", "", "", "places=0,80,30", "standby=b", "sites=x,y", "addresses=any", "capacity=2"))
	for range r.IntN(3) {
		r.add("network %s", r.pick(r.gateway(), r.gateway()+","+r.gateway()))
	}
	for range 1 + r.IntN(3) {
		r.addDevice()
	}
	r.add("start")
	if seed%3 == 0 {
		r.addSingleFaults()
	} else {
		r.addOverlappingFaults()
	}
	return r.lines
}

// A scriptWriter draws the lines of a random script.
type scriptWriter struct {
	*rand.Rand
	lines      []string
	gateways   int
	addressing string
	public     []string // the gateways that files can name; nil: all
	devices    int
	survivors  []string // the busy devices that do not depend on one gateway
}

func (w *scriptWriter) add(format string, args ...any) {
	w.lines = append(w.lines, strings.Join(strings.Fields(fmt.Sprintf(format, args...)), " "))
}

func (w *scriptWriter) pick(choices ...string) string { return choices[w.IntN(len(choices))] }
func (w *scriptWriter) gateway() string               { return string(rune('a' + w.IntN(w.gateways))) }

func (w *scriptWriter) publicGateways() []string {
	if w.public != nil {
		return w.public
	}
	return strings.Split("abcde"[:w.gateways], "")
}

func (w *scriptWriter) addCut(from, to string) {
	w.add("cut %s %s %s %s", w.pick("mesh", "wireguard", "both", "both"), from, to, w.pick("", "", "oneway"))
}

// addSiteFaults writes a whole script with an office and a cloud. Its faults last long enough to break the rule in sim_reach_test.go.
func (w *scriptWriter) addSiteFaults(seed int) {
	w.gateways = 2 + w.IntN(4)
	w.addressing = "own"
	all := w.publicGateways()
	w.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	inOffice := 1 + w.IntN(len(all)-1)
	office := strings.Join(all[:inOffice], ",")
	cloud := strings.Join(all[inOffice:], ",")
	var sites []string
	for _, name := range w.publicGateways() {
		sites = append(sites, fmt.Sprint(strings.Contains(office, name)))
	}
	layout := w.pick("", "", "sites="+strings.Join(sites, ","), "dialout="+office)
	if strings.HasPrefix(layout, "dialout") {
		w.public = all[inOffice:]
	}
	w.add("cluster seed=%d gateways=%d delay=%s %s", seed, w.gateways, w.pick("1ms", "5ms", "20ms"), layout)
	w.add("network %s", w.pick(office, office, all[0]))
	if second := w.pick("", "", "", office, cloud, office+","+cloud); second != "" {
		w.add("network %s", second)
	}
	for range 1 + w.IntN(4) {
		w.addDevice()
	}
	w.add("start")
	w.add("wait %dms", 3000+w.IntN(9000))
	for range 1 + w.IntN(2) {
		switch n := w.IntN(8); {
		case n < 3:
			w.addCut(office, cloud)
		case n < 5:
			w.addCut(cloud, office)
		default:
			w.add("%s %s", w.pick("hang", "stutter", "off", "crash", "sever", "drain"), w.gateway())
		}
		w.add("wait %s", w.pick("8s", "20s", "50s", "70s"))
		if w.IntN(3) == 0 {
			w.add("%s %s", w.pick("reboot", "roam", "wake", "wake"), w.device())
			w.add("wait 65s")
		}
	}
	w.add("converge")
}

func (w *scriptWriter) device() string { return fmt.Sprint("d", 1+w.IntN(w.devices)) }

func (w *scriptWriter) addDevice() {
	w.devices++
	drawn := clientkind.All[w.IntN(len(clientkind.All))]
	nat := w.pick("none", "cone", "cone", "symmetric")
	name := w.pick(drawn.Name, drawn.Name, "android", "", "client")
	extra := w.pick("", "", "", "", "idle", "prefer="+w.gateway())
	kind := clientkind.Of(name)
	backups := ""
	mayHaveBackups := !kind.OnePeer && (w.addressing == "own" || w.addressing == "virtual")
	if mayHaveBackups && w.IntN(3) > 0 {
		backups = "backups=" + strings.Join(w.publicGateways(), ",")
	}
	mayListen := backups == "" && w.addressing == "own" && kind.Roaming == clientkind.Roams && name != "client"
	if mayListen && w.IntN(4) == 0 {
		nat = "none"
		extra = "listens=" + w.pick("address", "name")
	}
	w.add("device kind=%s nat=%s endpoint=%s %s %s", cmp.Or(name, "default"), nat, w.pick(w.publicGateways()...), backups, extra)
	if w.addressing != "own" || (!kind.KeepsEndpoint(backups != "") && (backups != "" || nat == "none")) {
		w.survivors = append(w.survivors, fmt.Sprint("d", w.devices))
	}
}

func (w *scriptWriter) addOverlappingFaults() {
	w.add("loss %s", w.pick("0", "0", "5", "20"))
	w.add("budget %s", w.pick("0", "0", "200", "20"))
	for range 1 + w.IntN(12) {
		target := w.pick(w.gateway(), w.gateway(), "serving", "entry")
		switch n := w.IntN(20); {
		case n < 9:
			w.add("%s %s", w.pick(hostFaults...), target)
		case n < 13:
			w.add("heal %s", w.gateway())
		case n < 15:
			w.addCut(target, w.gateway())
		case n < 18:
			w.add("%s %s", w.pick("reboot", "roam", "forget", "reload"), w.device())
		default:
			w.add("%s", w.pick("clock "+target+" "+w.pick("-30s", "2s", "30s"), "standby "+target, "active "+target, "revoke "+w.device()+" "+target))
		}
		w.add("%s", w.pick("steps 1", "steps 2", "steps 4", "wait 30ms", "wait 150ms", "wait 400ms", "wait 900ms", "wait 3s", "wait 7s", "wait 20s"))
	}
	w.add("converge")
}

// addLastingFaults writes a whole script. Its devices can reach every gateway, or the virtual address.
func (w *scriptWriter) addLastingFaults(seed int) {
	w.gateways = 3 + w.IntN(3)
	w.addressing = w.pick("own", "own", "virtual")
	w.add("cluster seed=%d gateways=%d addressing=%s", seed, w.gateways, w.addressing)
	faults := []string{"off", "off", "sever", "block"}
	if w.addressing == "virtual" {
		faults = []string{"off", "inbound"} // a holder whose ports are blocked keeps the address, and so its devices
	}
	for range 3 {
		if w.addressing == "virtual" {
			w.add("device nat=cone prefer=%s", w.gateway())
		} else {
			w.add("device endpoint=%s", w.gateway())
		}
	}
	w.add("start")
	w.add("wait 6s")
	var cut []string
	limit := "2800ms"
	for range 1 + w.IntN(3) {
		w.add("%s", w.pick("wait 30ms", "wait 800ms", "wait 1200ms", "wait 2s", "wait 4s", "wait 7s"))
		fault := w.pick(faults...)
		g := w.gateway()
		if len(cut) > 0 && w.IntN(3) == 0 {
			w.add("heal %s", cut[0])
			continue
		}
		w.add("%s %s", fault, g)
		if fault != "off" {
			cut = append(cut, g)
			if slices.Contains(w.lines, "heal "+cut[0]) {
				limit = "5s" // a gateway that is rejoining waits for one that replies
			}
		}
	}
	w.add("majority %s", limit)
}

// outageOf bounds the outage that one fault may cause, for a device that does not depend on the faulty gateway. A load balancer
// needs another second for its health check.
var outageOf = map[string]string{"drain": "1500ms", "stop": "3s", "crash": "3s", "off": "4s", "freeze": "4s", "block": "4s"}

func (w *scriptWriter) addSingleFaults() {
	fault := w.pick("drain", "stop", "crash", "off", "freeze", "block")
	w.add("wait %dms", 12000+w.IntN(5000))
	w.add("outage 20s")
	w.add("budget %s", w.pick("0", "200"))
	w.add("%s %s", fault, w.pick(w.gateway(), "serving", "entry"))
	w.add("wait 12s")
	if len(w.survivors) > 0 {
		w.add("outage %s %s", outageOf[fault], strings.Join(w.survivors, " "))
	}
	w.add("converge")
}
