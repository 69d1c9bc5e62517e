package probe

import (
	"fmt"
	"testing"

	"gatemesh/internal/gateway"
)

func TestPassedMTUCheckNamesFewGateways(t *testing.T) {
	var links []path
	for i := range byte(49) {
		link := path{gateway: gateway.ID{i + 1}, name: fmt.Sprintf("g%02d", i)}
		link.size = 1420
		links = append(links, link)
	}
	const want = "packets of 1420 bytes pass to and from g00, g01, g02, g03, g04, …"
	if got := checkLinks(links, 1420)[0].Text; got != want {
		t.Errorf("checkLinks says %q, want %q", got, want)
	}
}
