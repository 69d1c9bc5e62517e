package disk

import (
	"fmt"
	"path/filepath"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// stopReadahead turns readahead off for this process's mapping of a file.
//
// Badger writes its log through a mapping. Readahead fills that mapping with ever larger folios, and ext4 writes a whole
// folio if one byte of it is dirty: up to 1 MB for each commit (Linux 7.3). Without readahead a folio is one page.
// Badger 4.9.6 does not expose the mapping, so it is looked up in /proc.
func stopReadahead(file string) error {
	file, err := filepath.Abs(file)
	if err != nil {
		return err
	}
	if file, err = filepath.EvalSymlinks(file); err != nil {
		return err
	}
	self, err := procfs.Self()
	if err != nil {
		return err
	}
	mappings, err := self.ProcMaps()
	if err != nil {
		return err
	}
	for _, m := range mappings {
		if m.Pathname != file {
			continue
		}
		// If the mapping has just ended, the advice fails or slows the reads of another mapping. It changes no data.
		if _, _, errno := unix.Syscall(unix.SYS_MADVISE, m.StartAddr, m.EndAddr-m.StartAddr, unix.MADV_RANDOM); errno != 0 {
			return fmt.Errorf("madvise %s: %w", file, errno)
		}
	}
	return nil
}
