package devicefile

import (
	"strings"
	"testing"

	"gatemesh/cluster/model"
)

func TestDescribeLostPorts(t *testing.T) {
	https := model.Ports{Protocol: "tcp", First: 443, Last: 443}
	quic := model.Ports{Protocol: "udp", First: 443, Last: 443}
	ping := model.Ports{Protocol: "icmp", Last: 65535}
	allTCP := model.Ports{Protocol: "tcp", Last: 65535}
	usableTCP := model.Ports{Protocol: "tcp", First: 1, Last: 65535}
	for _, tt := range []struct {
		name      string
		had, kept []model.Ports
		want      string
	}{
		{"no access before", nil, []model.Ports{https}, ""},
		{"wider range", []model.Ports{https}, []model.Ports{allTCP}, ""},
		{"only port 0", []model.Ports{allTCP}, []model.Ports{usableTCP}, ""},
		{"narrower range", []model.Ports{allTCP}, []model.Ports{https}, "ports"},
		{"other protocol", []model.Ports{quic}, []model.Ports{https}, "ports"},
		{"ping, although a rule allows it", []model.Ports{ping}, []model.Ports{ping}, "ping"},
		{"everything", everyPort, []model.Ports{https}, "ports and ping"},
	} {
		if got := describeLostPorts(tt.had, tt.kept); got != tt.want {
			t.Errorf("%s: describeLostPorts(%v, %v) = %q, want %q", tt.name, tt.had, tt.kept, got, tt.want)
		}
	}
}

func TestAsksGatewaysOnlyIfAllNamesGoToThem(t *testing.T) {
	s := company{}.state()
	crm := model.Network{Name: "crm", Domains: []string{"*.crm.example", "login.example"}}
	for _, tt := range []struct {
		dns  string
		want bool
	}{
		{"", false},
		{"9.9.9.9 100.64.0.1", false},
		{"100.64.0.1", true},
		{"100.64.0.1 corp.example", true},
		{"100.64.0.1 ~crm.example", false},
		{"100.64.0.1 ~crm.example ~gin.example", false},
		{"100.64.0.1 ~crm.example ~login.example", true},
		{"100.64.0.1 ~example", true},
		{"100.64.0.1 ~corp.example ~.", true},
	} {
		if got := s.asksGateways(Configuration{DNS: strings.Fields(tt.dns)})(crm.Domains); got != tt.want {
			t.Errorf("asksGateways with the DNS line %q = %v, want %v", tt.dns, got, tt.want)
		}
	}
}
