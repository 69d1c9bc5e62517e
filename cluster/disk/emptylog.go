package disk

import (
	"os"
	"path/filepath"
	"strings"
)

// removeEmptyLogs removes Badger's zero-length log files. The caller must hold the directory lock.
//
// Badger truncates a log before it removes it, and sizes a new one after it created it. A crash in between makes its
// next Open fail with "Create a new file" (dgraph-io/badger#2207). An empty log holds no acknowledged write.
func removeEmptyLogs(dir string) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return // Badger's Open reports it
	}
	for _, f := range files {
		if !strings.HasSuffix(f.Name(), ".mem") && !strings.HasSuffix(f.Name(), ".vlog") {
			continue
		}
		if info, err := f.Info(); err == nil && info.Size() == 0 {
			_ = os.Remove(filepath.Join(dir, f.Name()))
		}
	}
}
