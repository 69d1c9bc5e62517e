package membership

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gatemesh/mesh"
	"gatemesh/node/internal/membership/datadir"
)

// A code that is renewed after it was proven is no longer valid.
func TestCodeRenewedMeanwhile(t *testing.T) {
	dir := t.TempDir()
	old, err := renewAdoptionCode(dir)
	if err != nil {
		t.Fatal(err)
	}
	h := &adoptionHandler{m: &Manager{cfg: Config{Data: dir}}}
	if _, err := renewAdoptionCode(dir); err != nil {
		t.Fatal(err)
	}
	var no *mesh.RefusedError
	if _, err := h.checkOffer(t.Context(), old.secret(), adoptionOffer{}); !errors.As(err, &no) ||
		!strings.Contains(no.Reason, "renewed meanwhile") {
		t.Errorf("%v", err)
	}
	if err := os.Remove(filepath.Join(dir, datadir.AdoptionFile)); err != nil {
		t.Fatal(err)
	}
	if _, err := h.checkOffer(t.Context(), AdoptionCode("").secret(), adoptionOffer{}); !errors.As(err, &no) ||
		!strings.Contains(no.Reason, "renewed meanwhile") {
		t.Errorf("none: %v", err)
	}
}
