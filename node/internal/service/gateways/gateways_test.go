package gateways

import (
	"strings"
	"testing"
)

func TestParseNoNATRefuses(t *testing.T) {
	for _, text := range []string{"all", "10.0.0.1/8", "10.0.0.0/8,", "::ffff:10.0.0.0/104", strings.Repeat("10.0.0.0/8,", maxNoNAT) + "::/0"} {
		if got, err := parseNoNAT(&text); err == nil {
			t.Errorf("parseNoNAT(%.40q) = %v, want an error", text, got)
		}
	}
}
