package doctor

import (
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/cpu"

	"gatemesh/node/api"
	"gatemesh/node/internal/problem"
)

func TestDoctorWarnsOfDroppedFlows(t *testing.T) {
	if got := checkFlows(nil, 0); got != nil {
		t.Errorf("checkFlows without drops = %v, want nothing", got)
	}
	if got := checkFlows([]string{"laptop (100.64.0.2)"}, 3); len(got) != 1 || got[0].Result != api.Warn {
		t.Errorf("checkFlows with drops = %v, want one warning", got)
	}
}

func TestJudgeMTU(t *testing.T) {
	ipv4 := []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("fe80::1")}
	both := []netip.Addr{netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("2001:db8::1")}
	for _, c := range []struct {
		name      string
		mtu       int
		addresses []netip.Addr
		hint      string // "": no problem
	}{
		{"Ethernet", 1500, both, ""},
		{"PPPoE with IPv4", 1492, ipv4, ""},
		{"PPPoE with IPv6", 1492, both, "run `gatemesh cluster set device-mtu 1412`, or raise the MTU of eth0"},
		{"just enough for IPv4", 1480, ipv4, ""},
		{"cloud with IPv4", 1460, ipv4, "run `gatemesh cluster set device-mtu 1400`, or raise the MTU of eth0"},
		{"too small for any device-mtu", 1300, ipv4, "raise the MTU of eth0"},
	} {
		var got string
		for _, check := range judgeMTU(net.Interface{Name: "eth0", MTU: c.mtu}, c.addresses, 1420) {
			got += check.Hint
		}
		if got != c.hint {
			t.Errorf("%s: judgeMTU gives the hint %q, want %q", c.name, got, c.hint)
		}
	}
}

func TestDoctorWarnsOfSlowCipher(t *testing.T) {
	if runtime.GOARCH != "amd64" {
		t.Skip("only x86-64 has these extensions")
	}
	actual := cpu.X86
	t.Cleanup(func() { cpu.X86 = actual })
	cpu.X86.HasSSSE3, cpu.X86.HasAVX2, cpu.X86.HasBMI2 = true, true, true
	if got := checkCipher(); got != nil {
		t.Errorf("checkCipher with all extensions = %v, want nothing", got)
	}
	cpu.X86.HasAVX2, cpu.X86.HasBMI2 = false, false
	all := CheckHost("", false, nil)
	i := slices.IndexFunc(all, problem.SlowCipher.Is)
	if i < 0 {
		t.Fatalf("CheckHost without AVX2 and BMI2 = %v, want a slow cipher among them", all)
	}
	if all[i].Result != api.Warn {
		t.Errorf("a slow cipher has the result %v, want %v", all[i].Result, api.Warn)
	}
	if want := "lacks AVX2 and BMI2,"; !strings.Contains(all[i].Text, want) {
		t.Errorf("a slow cipher has the text %q, want %q in it", all[i].Text, want)
	}
}
