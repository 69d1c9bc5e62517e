package node

import (
	"os"
	"testing"

	"gatemesh/internal/testenv"
)

func TestRootKeepsOutOfTheServicesDirectory(t *testing.T) {
	testenv.NeedRoot(t)
	// The user nobody (65534) stands in for the service user.
	for uid, refused := range map[int]bool{0: false, 54321: false, 65534: true} {
		dir := t.TempDir()
		if err := os.Chown(dir, uid, -1); err != nil {
			t.Fatal(err)
		}
		if err := checkOwner(dir, "nobody"); (err != nil) != refused {
			t.Errorf("checkOwner of a directory of user %d = %v, want a refusal: %t", uid, err, refused)
		}
	}
}
