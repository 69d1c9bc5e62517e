package serverimport

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gatemesh/cluster"
	"gatemesh/internal/fault"
)

// Other writes resume when the disk has room. An import does not.
func TestImportOnFullDiskMustBeRepeated(t *testing.T) {
	var e *fault.Error
	err := importError(fmt.Errorf("write: %w", &cluster.ReadOnlyError{}))
	if !errors.As(err, &e) {
		t.Fatalf("got %#v, want an error with a hint", err)
	}
	if !strings.Contains(e.Hint, "repeat the import") {
		t.Errorf("got the hint %q", e.Hint)
	}
}
