package disk

import "testing"

func FuzzLog(f *testing.F) {
	f.Add([]byte("0123456789012345678901234567890123456789"), 3)
	f.Fuzz(func(t *testing.T, b []byte, at int) {
		if end, _ := verifyLog(b); end > max(len(b), logHeader) {
			t.Errorf("verifyLog() ends at byte %d, beyond the log's %d bytes", end, len(b))
		}
	})
}
