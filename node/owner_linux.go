package node

import (
	"os"
	"os/user"
	"strconv"
	"syscall"

	"gatemesh/internal/fault"
)

// checkOwner prevents root from using a data directory that belongs to the service user. There are two reasons. The
// service could not access files that root creates. And the service can write the saved flags, so it could name a hook
// there that root would then run.
func checkOwner(dir, service string) error {
	info, err := os.Stat(dir)
	if err != nil || os.Geteuid() != 0 {
		return nil // a missing directory is created later
	}
	owner, err := user.LookupId(strconv.FormatUint(uint64(info.Sys().(*syscall.Stat_t).Uid), 10))
	if err != nil || owner.Username != service {
		return nil // another owner, as with a container volume
	}
	return fault.Hintf("`gatemesh service install` starts the service, and takes the same flags; for a single start use `sudo -u "+service+"` and --data",
		"data directory %s belongs to the user %s; root must not run a gateway in it", dir, service)
}
