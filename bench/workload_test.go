package bench

import (
	"encoding/base64"
	"io"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.zx2c4.com/wireguard/conn"

	"gatemesh/node/api"
	"gatemesh/vpn/loadgen"
	"gatemesh/vpn/vpntest"
)

var (
	deviceKey     = loadgen.NewKeyPair()
	deviceAt      = netip.MustParseAddrPort("192.0.2.1:4000")
	mainAt        = netip.MustParseAddrPort("192.0.2.2:51820")
	firstBackupAt = netip.MustParseAddrPort("192.0.2.3:51820")
	lastBackupAt  = netip.MustParseAddrPort("192.0.2.4:51820")
)

// memorySocket makes a Bind a loadgen.Conn.
type memorySocket struct {
	*vpntest.Bind
	receive conn.ReceiveFunc
}

func (s memorySocket) ReadFromUDPAddrPort(b []byte) (int, netip.AddrPort, error) {
	sizes, from := make([]int, 1), make([]conn.Endpoint, 1)
	if _, err := s.receive([][]byte{b}, sizes, from); err != nil {
		return 0, netip.AddrPort{}, err
	}
	return sizes[0], from[0].(*vpntest.Endpoint).AddrPort, nil
}

func (s memorySocket) WriteToUDPAddrPort(b []byte, to netip.AddrPort) (int, error) {
	return len(b), s.Send([][]byte{b}, &vpntest.Endpoint{AddrPort: to})
}

// withRun calls test on a fake clock with a run of one device, whose main peer and two backup peers are wireguard-go.
func withRun(t *testing.T, cfg Config, test func(*testing.T, *run, *vpntest.Internet)) {
	synctest.Test(t, func(t *testing.T) {
		cfg.Devices = 1
		cfg.Timeout = 30 * time.Second
		cfg.Progress = NewProgress(io.Discard, 0)
		r := &run{Config: cfg, cluster: &Cluster{}}
		r.api = r.cluster.newCaller()
		d := &fleetDevice{awaited: []int{1, 2}, hasBackups: true}
		r.fleet = fleet{
			origin:      time.Now(),
			target:      netip.MustParseAddr("10.0.0.1"),
			devices:     []*fleetDevice{d},
			withBackups: 1,
		}
		internet := vpntest.NewInternet(1)
		internet.SetFaults(vpntest.Faults{Latency: time.Millisecond})
		endpoints := map[string]netip.AddrPort{}
		var peers []api.BackupGateway
		for _, at := range []netip.AddrPort{mainAt, firstBackupAt, lastBackupAt} {
			private, public := vpntest.NewKey()
			defer vpntest.NewClient(t, vpntest.ClientConfig{
				Bind:       internet.Bind(at.Addr()),
				Port:       at.Port(),
				PrivateKey: private,
				PeerKey:    deviceKey.Public,
				Addresses:  []netip.Addr{r.fleet.target},
			}).Close()
			endpoints[at.String()] = at
			peers = append(peers,
				api.BackupGateway{PublicKey: base64.StdEncoding.EncodeToString(public[:]), Endpoint: at.String()})
		}
		contents := api.FileContents{
			Device:    api.Device{Addresses: []string{"10.0.0.2"}},
			Keepalive: 25,
			PublicKey: peers[0].PublicKey,
			Endpoint:  peers[0].Endpoint,
			Backups:   peers[1:],
		}
		bind := internet.Bind(deviceAt.Addr())
		receive, _, err := bind.Open(deviceAt.Port())
		if err != nil {
			t.Fatal(err)
		}
		socket := memorySocket{bind, receive[0]}
		if err := r.fleet.addClient(d, socket, file{contents, deviceKey}, endpoints); err != nil {
			t.Fatal(err)
		}
		go d.Run(t.Context())
		test(t, r, internet)
	})
}

func TestConnectWaitsForBackups(t *testing.T) {
	for _, c := range []struct {
		name      string
		peer      netip.AddrPort
		silentFor time.Duration
		protected int
	}{
		{"late backup peer", lastBackupAt, 90 * time.Second, 1},
		{"late main peer", mainAt, time.Second, 1},
		{"unreachable backup peer", firstBackupAt, time.Hour, 0},
	} {
		withRun(t, Config{Kind: Connect}, func(t *testing.T, r *run, internet *vpntest.Internet) {
			internet.Down(c.peer.Addr(), true)
			defer time.AfterFunc(c.silentFor, func() { internet.Down(c.peer.Addr(), false) }).Stop()
			err := r.connect(t.Context())
			served, protected := r.result.Times[0], r.result.Times[1]
			if want := c.protected == 1; (err == nil) != want {
				t.Errorf("%s: connect = %v, want success: %v", c.name, err, want)
			}
			if served.Count != 1 {
				t.Errorf("%s: %d devices are served, want 1", c.name, served.Count)
			}
			if protected.Count != c.protected {
				t.Errorf("%s: %d devices are protected, want %d", c.name, protected.Count, c.protected)
			}
			if c.protected == 0 {
				return
			}
			if protected.Min < milliseconds(c.silentFor) {
				t.Errorf("%s: the device is protected after %v ms, want at least %v", c.name, protected.Min, c.silentFor)
			}
			if r.result.Handshakes != 3 {
				t.Errorf("%s: connect counts %d handshakes, want one with each of 3 peers", c.name, r.result.Handshakes)
			}
		})
	}
}

func TestConnectCountsInitiationAfterLastHandshake(t *testing.T) {
	withRun(t, Config{Kind: Connect}, func(t *testing.T, r *run, internet *vpntest.Internet) {
		gateway, err := loadgen.NewInitiator([32]byte{9}, deviceKey.Public, [32]byte{})
		if err != nil {
			t.Fatal(err)
		}
		initiation, _, _ := gateway.Initiate(1, time.Now())
		time.AfterFunc(500*time.Millisecond, func() { internet.Send(mainAt, deviceAt, initiation) })
		if err := r.connect(t.Context()); err != nil {
			t.Fatalf("connect: %v", err)
		}
		if r.result.Initiations != 1 {
			t.Errorf("connect counts %d initiations by gateways, want 1", r.result.Initiations)
		}
	})
}

func TestDeadBackupIsNotAwaited(t *testing.T) {
	members := []api.Gateway{{Name: "a", State: api.Failed}, {Name: "b", State: api.Alive}}
	if peers := liveBackups([]api.BackupGateway{{Name: "a"}, {Name: "b"}}, members); !slices.Equal(peers, []int{2}) {
		t.Errorf("liveBackups = %v, want only the second backup peer", peers)
	}
}

func TestIdleMeasuresOneRekeyOfEachPeer(t *testing.T) {
	withRun(t, Config{Kind: Idle, Duration: RekeyCycle}, func(t *testing.T, r *run, _ *vpntest.Internet) {
		if err := r.idle(t.Context()); err != nil {
			t.Fatalf("idle: %v", err)
		}
		if r.result.Handshakes != 3 {
			t.Errorf("idle counts %d handshakes, want one with each of 3 peers", r.result.Handshakes)
		}
		if len(r.result.Notes) > 0 {
			t.Errorf("idle adds the notes %q, want none", r.result.Notes)
		}
	})
}

func TestIdleNoticesLostDevice(t *testing.T) {
	withRun(t, Config{Kind: Idle, Duration: time.Minute}, func(t *testing.T, r *run, internet *vpntest.Internet) {
		time.AfterFunc(30*time.Second, func() { internet.Down(mainAt.Addr(), true) })
		if err := r.idle(t.Context()); err == nil || !strings.Contains(err.Error(), "still without answers") {
			t.Errorf("idle = %v, want an error about a device without answers", err)
		}
	})
}

func TestIdleSummaryNamesMissingGateways(t *testing.T) {
	res := &Result{Seconds: 100, Gateways: []Gateway{{CPU: new(2.0), Memory: 60e6}, {CPU: new(3.0), Memory: 70e6}, {}}}
	const want = "With 9 idle devices, 2 of 3 gateways used 5 % of a core and 130 MB in all."
	if got := idleSummary(res, 9); got != want {
		t.Errorf("idleSummary = %q, want %q", got, want)
	}
}

func TestMemoryForEachDevice(t *testing.T) {
	first := Gateway{CPU: new(1.0), MemoryBefore: 60e6, Memory: 70e6}
	second := Gateway{CPU: new(1.0), MemoryBefore: 60e6, Memory: 75e6}
	restarted := Gateway{MemoryBefore: 60e6, Memory: 50e6}
	late := Gateway{CPU: new(1.0), Memory: 90e6}
	want := Figures{{"memory_per_device_bytes", 12500, "memory for each device", "12.5 kB at each gateway"}}
	for _, tt := range []struct {
		name     string
		gateways []Gateway
		want     Figures
	}{
		{"mean", []Gateway{first, second}, want},
		{"some unknown", []Gateway{first, restarted, second, late}, want},
		{"all unknown", []Gateway{restarted, late}, nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			res := &Result{Gateways: tt.gateways}
			reportDeviceMemory(res, 1000)
			if !slices.Equal(res.Figures, tt.want) {
				t.Errorf("reportDeviceMemory adds %v, want %v", res.Figures, tt.want)
			}
		})
	}
}

// A round trip takes 2 ms.
func TestCapacityAppliesLimit(t *testing.T) {
	for latency, want := range map[float64]string{1: "too much latency", 3: ""} {
		cfg := Config{
			Kind:       Capacity,
			Duration:   time.Second,
			DeviceRate: 1e4,
			Size:       MinSize,
			Limits:     Limits{Latency: latency},
		}
		withRun(t, cfg, func(t *testing.T, r *run, _ *vpntest.Internet) {
			if err := r.capacity(t.Context()); (err == nil) != (want == "") {
				t.Errorf("capacity with a limit of %v ms = %v, want success: %v", latency, err, want == "")
			}
			if got := r.result.Trials[0].Failure; got != want {
				t.Errorf("with a limit of %v ms the first trial's failure is %q, want %q", latency, got, want)
			}
		})
	}
}
