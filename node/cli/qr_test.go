package cli

import (
	"io"
	"regexp"
	"strings"
	"testing"
)

func TestQRWiderThanTerminal(t *testing.T) {
	for width, warns := range map[int]bool{0: false, 80: true, 120: false} {
		var warning strings.Builder
		err := printQR(&tableBuffer{width: width}, &warning, strings.Repeat("Key = value\n", 50))
		if err != nil {
			t.Fatalf("printQR in %d columns: %v", width, err)
		}
		if strings.Contains(warning.String(), "columns") != warns {
			t.Errorf("printQR in %d columns warns %q, want a warning: %v", width, &warning, warns)
		}
	}
}

func TestQRSetsItsColoursOnlyOnATerminal(t *testing.T) {
	for width, pattern := range map[int]string{
		0:  `^([█▀▄ ]+\n)+$`,
		80: `^(\x1b\[40;97m[█▀▄ ]+\x1b\[0m\n)+$`,
	} {
		out := &tableBuffer{width: width}
		if err := printQR(&escapingWriter{w: out}, io.Discard, "Key = value"); err != nil {
			t.Fatal(err)
		}
		if !regexp.MustCompile(pattern).Match(out.Bytes()) {
			t.Errorf("%d columns: the code does not match %s: %q", width, pattern, out)
		}
	}
}
