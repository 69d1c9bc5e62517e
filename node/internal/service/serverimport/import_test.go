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
	if err := importError(fmt.Errorf("write: %w", &cluster.ReadOnlyError{})); !errors.As(err, &e) || !strings.Contains(e.Hint, "repeat the import") {
		t.Errorf("got %#v", err)
	}
}
