package cli

import (
	"strings"
	"testing"
)

func TestQRWiderThanTerminal(t *testing.T) {
	for width, warns := range map[int]bool{0: false, 80: true, 120: false} {
		var warning strings.Builder
		err := printQR(&tableBuffer{width: width}, &warning, strings.Repeat("Key = value\n", 50))
		if err != nil || strings.Contains(warning.String(), "columns") != warns {
			t.Errorf("%d columns: %q, %v", width, warning.String(), err)
		}
	}
}
