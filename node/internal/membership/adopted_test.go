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
	wantRefused := func(when string, proven AdoptionCode) {
		t.Helper()
		_, err := h.checkOffer(t.Context(), proven.secret(), adoptionOffer{})
		if refused, ok := errors.AsType[*mesh.RefusedError](err); !ok || !strings.Contains(refused.Reason, "renewed meanwhile") {
			t.Errorf("checkOffer %s = %v, want the refusal that the code was renewed meanwhile", when, err)
		}
	}
	wantRefused("with the old code", old)

	if err := os.Remove(filepath.Join(dir, datadir.AdoptionFile)); err != nil {
		t.Fatal(err)
	}
	wantRefused("with the empty code, when there is no code", "")
}
