package node

import (
	"os"
	"os/user"
	"strconv"
	"syscall"

	"gatemesh/node/api"
)

// checkOwner keeps root out of the data directory of the service's user. Root's files would be closed to the service, and
// the saved flags, which the service can write, name a program to run.
func checkOwner(dir, service string) error {
	info, err := os.Stat(dir)
	if err != nil || os.Geteuid() != 0 {
		return nil // a missing directory is made later
	}
	owner, err := user.LookupId(strconv.FormatUint(uint64(info.Sys().(*syscall.Stat_t).Uid), 10))
	if err != nil || owner.Username != service {
		return nil // such as the volume of a container
	}
	return api.Hintf("use `systemctl start gatemesh`, or run this with `sudo -u "+service+"` and --data",
		"data directory %s belongs to the user %s; root must not run a gateway in it", dir, service)
}
